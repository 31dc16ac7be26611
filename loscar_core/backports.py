"""The parts of Python 3.11's standard library that Python 3.10 gets from other packages.

This is the only module that tests the version of Python. Newer features of `typing` come from `typing_extensions`.
"""

import sys

__all__ = ["StrEnum", "tomllib"]

if sys.version_info >= (3, 11):
    from enum import StrEnum

    import tomllib
else:
    import exceptiongroup  # noqa: F401  Importing it makes tracebacks show `__notes__`, which hold the errors' hints.
    import tomli as tomllib
    from backports.strenum import StrEnum
