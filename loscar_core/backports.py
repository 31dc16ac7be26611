"""The parts of Python 3.11's standard library that Python 3.10 gets from other packages.

This is the only module that tests the version of Python. Newer features of `typing` come from `typing_extensions`.
"""

import sys
from typing import TYPE_CHECKING

__all__ = ["StrEnum", "tomllib"]

if TYPE_CHECKING:
    # mypy checks for Python 3.10, usually in an environment of a newer Python, which does not have the backports.
    from enum import Enum
    from typing import Any

    class StrEnum(str, Enum): ...

    class tomllib:
        class TOMLDecodeError(ValueError): ...

        @staticmethod
        def loads(text: str) -> dict[str, Any]: ...

elif sys.version_info >= (3, 11):
    from enum import StrEnum

    import tomllib
else:
    import exceptiongroup  # noqa: F401  Importing it makes tracebacks show `__notes__`, which hold the errors' hints.
    import tomli as tomllib
    from backports.strenum import StrEnum
