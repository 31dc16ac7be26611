"""Prints the project's dependencies and those of the named extras, one per line.

Usage, in the directory of pyproject.toml: requirements.py [EXTRA …]
"""

import sys
from pathlib import Path

import tomllib

project = tomllib.loads(Path("pyproject.toml").read_text(encoding="utf-8"))["project"]
print(*project.get("dependencies", ()), sep="\n")
for extra in sys.argv[1:]:
    print(*project["optional-dependencies"][extra], sep="\n")
