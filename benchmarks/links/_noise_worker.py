"""A worker for benchmarks of the network, whose steps only add noise and sleep. It prints one line of JSON at its end.

Usage: _noise_worker.py ADDRESS INDEX PARAMETERS [MAX_BANDWIDTH]

The worker waits for a line on standard input before it joins, so that the time to import PyTorch is not measured.
"""

from __future__ import annotations

import json
import sys
import time
import zlib

import torch

import loscar

STEP_S = 0.2


def main(address: str, index: str, parameters: str, max_bandwidth: str | None = None) -> None:
    torch.set_num_threads(1)
    torch.manual_seed(0)
    model = torch.nn.ParameterList([torch.randn(int(parameters))])
    torch.manual_seed(1 + int(index))
    noise = 1e-3 * torch.randn(int(parameters))
    join = loscar.join  # The attribute imports the package.
    print("ready", flush=True)
    sys.stdin.readline()
    started_s = time.monotonic()
    with join(address, model, name=f"w{index}", network=loscar.NetworkOptions(max_bandwidth=max_bandwidth)) as session:
        print("joined", flush=True)
        while not session.finished:
            model[0].data.add_(noise)
            session.step()
            time.sleep(STEP_S)
    result = {"seconds": time.monotonic() - started_s, "reconnects": session.status.reconnects}
    print(json.dumps(result | {"checksum": zlib.crc32(model[0].data.numpy())}), flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
