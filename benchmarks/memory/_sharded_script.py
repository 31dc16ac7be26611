"""One rank for `sharded_workers.py`. Usage: `_sharded_script.py KIND SEED STEPS RESULT_DIR [SERVER]`.

KIND is `plain`, `ddp` or `fsdp`. The site's batches depend only on SEED, however many ranks divide them.
"""

import json
import os
import resource
import sys
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.fsdp import fully_shard

NUM_INPUTS, WIDTH, NUM_BLOCKS, SAMPLES_PER_STEP = 16, 2048, 24, 24


class Block(nn.Linear):
    def forward(self, x: Tensor) -> Tensor:
        return x + super().forward(x.relu()) / NUM_BLOCKS


def draw(size: int, generator: torch.Generator) -> tuple[Tensor, Tensor]:
    inputs = torch.randn(size, NUM_INPUTS, generator=generator)
    return inputs, (inputs + inputs.roll(1, 1)).abs()


def main(kind: str, seed: int, num_steps: int, directory: Path, server: str) -> None:
    dist.init_process_group("gloo")
    rank, num_ranks = dist.get_rank(), dist.get_world_size()

    # Each block is sharded as soon as it exists, so that no rank ever holds the whole model.
    torch.manual_seed(0)
    shard: Any = fully_shard if kind == "fsdp" else lambda module: module
    blocks = [shard(Block(WIDTH, WIDTH)) for _ in range(NUM_BLOCKS)]
    model = shard(nn.Sequential(nn.Linear(NUM_INPUTS, WIDTH), *blocks, nn.Linear(WIDTH, NUM_INPUTS)))
    num_parameters = sum(parameter.numel() for parameter in model.parameters())
    if kind == "ddp":
        model = nn.parallel.DistributedDataParallel(model)
    optimizer = torch.optim.Adam(model.parameters(), lr=2e-4)

    # DDP and FSDP2 do not call these functions, so all of their bytes are LOSCAR's.
    sizes: list[int] = []

    def count(collective: Any, tensor: Tensor, *args: Any, **kwargs: Any) -> Any:
        sizes.append(tensor.nbytes)
        return collective(tensor, *args, **kwargs)

    vars(dist).update(broadcast=partial(count, dist.broadcast), reduce=partial(count, dist.reduce))

    generator = torch.Generator().manual_seed(seed)
    result: dict[str, Any] = {"num_parameters": num_parameters}
    with ExitStack() as stack:
        session = None
        if server:
            import loscar

            session = stack.enter_context(loscar.join(server, model, name=f"site{seed}"))
        sizes.clear()
        for _ in range(num_steps):
            inputs, targets = (values.chunk(num_ranks)[rank] for values in draw(SAMPLES_PER_STEP, generator))
            nn.functional.mse_loss(model(inputs), targets).backward()
            optimizer.step()
            optimizer.zero_grad()
            if session is not None:
                session.step()
                result["bytes_per_round"] = sum(sizes) / max(1, session.round)

    result["peak_bytes"] = 1024 * resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    with torch.no_grad():
        inputs, targets = draw(256, torch.Generator().manual_seed(1000))
        result["loss"] = float(nn.functional.mse_loss(model(inputs), targets))
    (directory / f"{seed}-{os.environ['RANK']}.json").write_text(json.dumps(result))
    dist.destroy_process_group()


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]), int(sys.argv[3]), Path(sys.argv[4]), "".join(sys.argv[5:]))
