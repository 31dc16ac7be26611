#!/bin/sh
# Run the tests that need a GPU, then a benchmark, which receives this script's arguments. In a directory created by
# pack.sh, first build a virtual environment from the packed wheels and this machine's installed packages.
set -eu
cd "$(dirname "$0")/../.."
python=${PYTHON:-python3}
if [ -d wheels ]; then
    "$python" -m venv --clear --without-pip .venv
    site_packages=$(.venv/bin/python -c 'import sysconfig; print(sysconfig.get_path("purelib"))')
    "$python" -c 'import sys; print(*(p for p in sys.path if p.endswith("-packages")), sep="\n")' >"$site_packages/machine.pth"
    "$python" -m pip --python .venv/bin/python install --quiet --no-index --find-links wheels \
        loscar -r tests/gpu/requirements.txt
    python=.venv/bin/python
fi
device=$("$python" -c 'from loscar_lab.trainer import choose_device; print(choose_device("auto"))')
if [ "$device" = cpu ]; then
    echo "PyTorch finds no GPU here" >&2
    exit 2
fi
# The wheel contains neither the tests' harness nor the benchmarks.
export PYTHONPATH="$PWD${PYTHONPATH:+:$PYTHONPATH}"
mkdir -p runs
status=0
"$python" -m pytest -W default tests/unit/worker/test_devices.py || status=1
# With two GPUs, these sites exchange their values over NCCL.
if "$python" -c 'import sys, torch; sys.exit(torch.cuda.device_count() < 2 or not torch.distributed.is_nccl_available())'; then
    "$python" -m pytest -W default tests/integration/test_sharded_sites.py tests/integration/test_split_ranks.py \
        -k "nccl or rank_dies or (each_sample_once and plain)" || status=1
fi
"$python" benchmarks/speedup/language_model.py --size large \
    --device "$device" --workers 2 --batch 8 --steps 200 --megabytes 20 \
    --link rtt=50ms,rate=1gbit --output runs/gpu.json "$@" || status=1
exit $status
