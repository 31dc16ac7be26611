"""A pretend GPU, implemented in pretend.cpp. A process loads it if the output of `build` is on its PYTHONPATH."""

from __future__ import annotations

import ctypes
import os
import shutil
import subprocess
import sys
import threading
import types
from pathlib import Path
from typing import Any, NamedTuple

LIBRARY = "libpretend.so"


class Report(NamedTuple):
    """A use of the device that may be a bug.

    Attributes:
        kind: "wait" if the host waited for the device, or "unordered" if two streams used the same memory without
            synchronization. On MPS, "background" if neither the main thread nor autograd's used the device.
        what: The operator, or the object of the wait.
        thread: Name of the thread.
        where: The project's functions on the call stack, with the innermost last.
    """

    kind: str
    what: str
    thread: str
    where: str


REPORTS: list[Report] = []


@ctypes.CFUNCTYPE(None, ctypes.c_char_p, ctypes.c_char_p)
def _report(kind: bytes, what: bytes) -> None:
    where, frame = [], sys._getframe()
    while frame is not None:
        if frame.f_globals.get("__name__", "").startswith("loscar"):
            where.append(f"{Path(frame.f_code.co_filename).stem}.{frame.f_code.co_name}:{frame.f_lineno}")
        frame = frame.f_back
    REPORTS.append(Report(kind.decode(), what.decode(), threading.current_thread().name, " > ".join(reversed(where))))
    if "PRETEND_REPORTS" in os.environ:
        with open(os.environ["PRETEND_REPORTS"], "a") as file:
            file.write("\t".join(REPORTS[-1]) + "\n")


def load() -> None:
    """Register the device with PyTorch, which calls this function at the end of `import torch`."""
    import torch

    device = ctypes.CDLL(str(Path(__file__).with_name(LIBRARY)))
    device.pretend(_report, ctypes.c_double(float(os.environ.get("PRETEND_WORK_S", 0))))
    generator = torch.Generator()
    device.use_generator(ctypes.c_void_p(generator._cdata))
    accelerator = torch.accelerator
    if (current := accelerator.current_accelerator()) is not None and current.type != "privateuseone":
        name = current.type
    else:  # Some PyTorch builds count PrivateUse1 as a device only once it has a name.
        name = "pretend"
        torch.utils.rename_privateuse1_backend(name)
        torch._register_device_module(name, types.ModuleType(f"torch.{name}"))
        torch.utils.generate_methods_for_privateuse1_backend()
    # Wrap the functions of torch.accelerator, because torch.compile rejects a function that appears in two modules.
    getattr(torch, name).__dict__.update(
        is_available=lambda: True,
        is_initialized=lambda: True,
        _is_in_bad_fork=lambda: False,
        _lazy_init=lambda: None,
        device_count=lambda: 2,
        mem_get_info=lambda device=None: (1 << 33, 1 << 33),
        current_device=lambda: accelerator.current_device_index(),
        set_device=lambda device: accelerator.set_device_index(device),
        synchronize=lambda device=None: accelerator.synchronize(device),
        Stream=torch.Stream,
        Event=torch.Event,
        current_stream=lambda device=None: accelerator.current_stream(device),
        get_device_capability=lambda device=None: (8, 0),
        get_device_name=lambda device=None: "Pretend GPU",
        default_generators=() if name == "mps" else (generator,),
        _get_default_mps_generator=lambda: generator,
        manual_seed_all=lambda seed: generator.manual_seed(seed),
        get_rng_state=lambda device=None: generator.get_state(),
        set_rng_state=lambda state, device=None: generator.set_state(state),
        is_current_stream_capturing=lambda: False,
        empty_cache=lambda: None,
        memory_allocated=device.allocated_bytes,
        queue_work=lambda seconds: device.busy(ctypes.c_double(seconds), 1),
        max_memory_allocated=device.peak_bytes,
        uploaded_bytes=device.uploaded_bytes,
        downloaded_bytes=device.downloaded_bytes,
        get_amp_supported_dtype=lambda: [torch.bfloat16, torch.float16],
        is_bf16_supported=lambda: True,
    )

    def group(*arguments: Any) -> Any:
        from pretend_group import Group

        return Group(*arguments)

    torch.distributed.Backend.register_backend("pretend", group, devices=[name])
    torch.distributed.Backend.default_device_backend_map[name] = "pretend"  # This also replaces NCCL.


def build(directory_name: str, kind: str) -> None:
    """Compile pretend.cpp for the device type `kind`, and create a package that PyTorch loads as a backend."""
    import torch

    directory = Path(directory_name)
    dist_info = directory / "pretend-1.dist-info"
    dist_info.mkdir(parents=True, exist_ok=True)
    (dist_info / "METADATA").write_text("Name: pretend\nVersion: 1\n")
    (dist_info / "entry_points.txt").write_text("[torch.backends]\npretend = pretend:load\n")
    source, package = Path(__file__), Path(torch.__file__).parent
    for file in (source, source.with_name("pretend_group.py")):
        shutil.copy(file, directory)
    options = ["-shared", "-fPIC", "-std=c++20", "-w", "-DAT_PER_OPERATOR_HEADERS", f"-DKIND={kind}"]
    paths = [f"-I{package / 'include'}", source.with_suffix(".cpp"), f"-L{package / 'lib'}", "-o", directory / LIBRARY]
    subprocess.run(["g++", *options, *paths, "-ltorch_cpu", "-lc10"], check=True)
