"""Compare a worker's memory and CPU time per step with top-k messages and with dense ones, for a large model.

Two workers with the same initial weights train on one server. A step is an SGD update with random gradients, followed
by a sleep that stands for the GPU's forward and backward pass. Nearly all of the CPU time is therefore LOSCAR's.

    python benchmarks/memory/top_k_cost.py      124 million parameters; three minutes, 6 GB
"""

from __future__ import annotations

import json
import statistics
import sys
import time

from benchmarks import _bench
from benchmarks.memory.large_model import TENSORS, PeakMemoryMonitor, Processes

STEP_S, WARM_UP_STEPS, MEASURED_STEPS = 1.0, 25, 30
LINK = "rtt=20ms,rate=200mbit"


def train(address: str, num_parameters: int) -> None:
    """Print the peak memory in MB, and the CPU time in ms and the uploaded MB per step."""
    import torch

    import loscar

    torch.manual_seed(0)
    model = torch.nn.ParameterList(0.02 * torch.randn(num_parameters // TENSORS) for _ in range(TENSORS))
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-4)
    monitor = PeakMemoryMonitor("self", baseline=0)
    with loscar.join(address, model) as session:
        torch.manual_seed(1 + session.slot)
        for parameter in model:
            parameter.grad = torch.randn_like(parameter)
        for num_steps in WARM_UP_STEPS, MEASURED_STEPS:
            started_s, sent_before = time.process_time(), session.status.bytes_up
            for _ in range(num_steps):
                optimizer.step()
                session.step()
                time.sleep(STEP_S)
        cpu_ms, sent_mb = 1e3 * (time.process_time() - started_s), (session.status.bytes_up - sent_before) / 1e6
        print(json.dumps([monitor.pop_peak() / 1e6, cpu_ms / MEASURED_STEPS, sent_mb / MEASURED_STEPS]), flush=True)


def measure(selection: str, num_parameters: int) -> list[float]:
    with Processes() as processes:
        options = ["--listen", "127.0.0.1:0", "--json", "--log-level", "warning", "--min-workers", "2"]
        server = processes.start(_bench.loscar(["server", *options, "--selection", selection]))
        address = json.loads(server.stdout.readline())["listening"]
        command = [sys.executable, __file__, "--params", str(num_parameters), "--worker"]
        workers = [processes.start([*command, processes.link(address, LINK)]) for _ in range(2)]
        results = [json.loads(worker.stdout.readline()) for worker in workers]
    return [statistics.fmean(values) for values in zip(*results, strict=True)]


def main() -> int:
    parser = _bench.parser(__doc__)
    parser.add_argument("--params", type=int, default=124_000_000)
    parser.add_argument("--worker", metavar="ADDRESS", help="internal: run as a worker of this server")
    arguments = parser.parse_args()
    if arguments.worker:
        train(arguments.worker, arguments.params)
        return 0
    dense, sparse = (measure(selection, arguments.params) for selection in ("range", "topk"))
    labels = "Peak memory (MB)", "CPU time per step (ms)", "Upload per step (MB)"
    rows = [[label, f"{a:.1f}", f"{b:.1f}", f"{b / a:.2f}"] for label, a, b in zip(labels, dense, sparse, strict=True)]
    return _bench.finish("top_k_cost", arguments, {"params": arguments.params}, ["", "Dense", "Top-k", "Ratio"], rows)


if __name__ == "__main__":
    sys.exit(main())
