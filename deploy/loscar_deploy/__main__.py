"""Runs `python -m loscar_deploy TARGET [ARGUMENTS]`, where TARGET is the name of a target in the Makefile."""

from __future__ import annotations

import os
import sys
from argparse import ArgumentParser

from loscar_deploy import swarm
from loscar_deploy.docker import build_images
from loscar_deploy.kubernetes import KubernetesDeployment
from loscar_deploy.programs import DeploymentError, announce
from loscar_deploy.settings import ROOT, load_settings_file


def main(target: str, arguments: list[str]) -> None:
    os.chdir(ROOT)
    if target == "up-kubernetes":
        KubernetesDeployment(*arguments).up()
        return
    load_settings_file(ROOT / ".env", prefix="COMPOSE_" if target.startswith("down") else "")
    parser = ArgumentParser(prog=f"make {target}", allow_abbrev=False)
    parser.add_argument("-d", "--detach", action="store_true", help="return once the server has started")
    if target == "up-swarm":
        args = parser.parse_args(arguments)
        swarm.SwarmDeployment().up(detach=args.detach)
    elif target == "down-swarm":
        swarm.remove_stack()
    else:
        build_images()


if __name__ == "__main__":
    try:
        main(sys.argv[1], sys.argv[2:])
    except (DeploymentError, OSError) as error:
        announce(f"loscar: {error}", is_error=True)
        sys.exit(getattr(error, "exit_code", 1))
    except KeyboardInterrupt:
        sys.exit(130)
