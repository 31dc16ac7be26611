#!/usr/bin/env bash
# Runs a Windows program under Wine, with the Windows environment in .venv-wine first on its PATH.
#
#   tests/platforms/wine.sh --install      create the environment (about 2 GB)
#   tests/platforms/wine.sh loscar doctor  run one of its programs
#   tests/platforms/wine.sh --kill         end all of its processes
#
# It needs micromamba and the Debian packages wine, wine64 and binutils-mingw-w64-x86-64.
set -euo pipefail
root=$(cd "$(dirname "$0")/../.." && pwd)
home=$root/.venv-wine
export WINEPREFIX="$home/prefix" WINEDEBUG=-all WINEPATH="$home/venv/Scripts"
# Disable the installers of Mono and Gecko and the crash dialog. NumPy needs functions that Wine's C runtime lacks.
export WINEDLLOVERRIDES="mscoree,mshtml,winedbg.exe=d;ucrtbase=n,b"
# PyTorch's OpenMP runtime aborts if it cannot query the NUMA nodes, which Wine 8 does not implement.
export KMP_AFFINITY=disabled
# Wine sends only part of a large buffer if the receiver is slow (https://github.com/grpc/grpc/issues/28524). gRPC's
# default socket code for Windows then aborts, but its older code continues.
export GRPC_EXPERIMENTS=-event_engine_client,-event_engine_listener

# Python cannot start if Wine gives it a regular file as a standard stream, so both outputs go through pipes.
run() {
  # Start Wine's services first. They would otherwise inherit the pipes and keep them open.
  wine cmd /c exit </dev/null &>/dev/null
  { wine "$@" 2>&1 >&3 3>&- | cat >&2; } 3>&1 | cat
}

case $1 in
  --install) ;;
  --kill) exec wineserver --kill ;;
  *) run "$home/venv/Scripts/$1.exe" "${@:2}"; exit ;;
esac

rm -rf "$home"
mkdir "$home"
micromamba create --quiet --yes --prefix "$home/python" --platform win-64 --override-channels --channel conda-forge python=3.11
wine winecfg -v win10
# Extensions written in Rust get random numbers from a library that Wine 8 lacks. Forward to its older equivalent.
printf 'LIBRARY bcryptprimitives\nEXPORTS\nProcessPrng = advapi32.SystemFunction036\n' >"$home/random.def"
x86_64-w64-mingw32-ld --shared --entry 0 "$home/random.def" -o "$WINEPREFIX/drive_c/windows/system32/bcryptprimitives.dll"
cd "$root"
run "$home/python/python.exe" -m venv .venv-wine/venv
run "$home/venv/Scripts/python.exe" -m pip install --quiet --no-compile --constraint constraints.txt \
  --editable '.[lab,metrics]' hypothesis pytest pytest-timeout
