#!/bin/sh
# Pack the last commit and the wheels that it needs, except PyTorch and NumPy, for a GPU machine without a network:
#
#     sh tests/gpu/pack.sh 3.12                                       on this machine, with the target's Python versions
#     tar -xf loscar-gpu.tar && sh loscar-gpu/tests/gpu/run.sh        on the target machine
set -eu
cd "$(dirname "$0")/../.."
python=${PYTHON:-.venv/bin/python}
scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT
directory=$scratch/loscar-gpu
git archive --prefix loscar-gpu/ HEAD | tar -x -C "$scratch"
"$python" -m pip wheel --quiet --no-deps --wheel-dir "$directory/wheels" "$directory"
[ $# -gt 0 ] || set -- 3.12
for version in "$@"; do
    "$python" -m pip download --quiet --only-binary :all: --python-version "$version" --dest "$directory/wheels" \
        --constraint constraints.txt "$directory"/wheels/loscar-*.whl -r tests/gpu/requirements.txt
done
rm "$directory"/wheels/numpy-*
mkdir -p dist
tar -cf dist/loscar-gpu.tar -C "$scratch" loscar-gpu
ls -sh dist/loscar-gpu.tar
