#!/bin/sh
# `--torch-backend auto` of uv 0.14.0 chooses PyTorch's build by the driver's version, and never asks for the GPU.
#
# Driver 580 still supports Pascal and Volta GPUs, but CUDA 13 has dropped them. On such a machine, uv nevertheless goes
# to an index for CUDA 13. If that index does not answer, as behind a mirror of PyPI, uv fails instead of using its
# default index.
#
# The script puts a stand-in for `nvidia-smi` on the path, which describes a GTX 1080 and records what it is asked. It
# routes PyTorch's index to a closed port, so that the error names the index.
#
# Workaround: name the backend, as in `--torch-backend cu126`.
#
# Output:
#     asked: --query-gpu=driver_version --format=csv,noheader
#     index: download.pytorch.org/whl/cu132
set -eu
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
python3 -m venv "$dir/env"
"$dir/env/bin/pip" install --quiet uv==0.14.0
cd "$dir"
cat >env/bin/nvidia-smi <<'SH'
#!/bin/sh
echo "$*" >>asked
case "$*" in *compute_cap*) echo 6.1 ;; *) echo 580.65.06 ;; esac
SH
chmod +x env/bin/nvidia-smi
echo torch | PATH="$dir/env/bin:$PATH" HTTPS_PROXY=http://127.0.0.1:9 NO_PROXY= UV_HTTP_RETRIES=0 \
    uv pip compile - --no-cache --no-config --torch-backend auto >output 2>&1 || true
index=$(grep -o 'download.pytorch.org/whl/[a-z0-9]*' output | head -n 1)
echo "asked: $(cat asked)"
echo "index: $index"
[ "$index" = download.pytorch.org/whl/cu132 ] && ! grep -q compute_cap asked || { echo "this has changed"; exit 1; }
