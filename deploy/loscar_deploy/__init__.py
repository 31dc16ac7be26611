"""The program behind `make up-swarm` and `make up-kubernetes`: starts a deployment and follows its run.

It runs from a clone, with the host's Python 3.9 or newer and without an installation. It therefore imports only the
standard library. `loscar_container` is its counterpart inside the containers.
"""

import sys

if sys.version_info < (3, 9):  # noqa: UP036
    sys.exit("loscar: a deployment needs Python 3.9 or newer on this host. Name one with: make PYTHON=python3.9 ...")
