"""The evaluator process of a local run: fetches the global model every few rounds and tests it.

`loscar run` starts it as a child process. It runs at low priority, so that it does not slow
down the workers. If it falls behind, it skips to the latest round.
"""

from __future__ import annotations

import asyncio
import json
import os
import sys
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import torch

from loscar.tasks import Task, load_task
from loscar_cli.launch.processes import init_child_process
from loscar_core.errors import LoscarError
from loscar_lab.simulator.evaluator import Evaluator
from loscar_proto.rpc.admin_client import AdminClient
from loscar_proto.rpc.auth import ClientSecurity
from loscar_proto.system import event_loops
from loscar_proto.system.atomic_files import BestEffortWrites
from loscar_proto.system.log_rotation import append_to_series
from loscar_proto.system.processes import lower_priority

POLL_INTERVAL_S = 0.05


async def evaluate_global_model(client: AdminClient, task: Task, eval_every: int) -> AsyncIterator[dict[str, Any]]:
    """Yield a record for evaluations.jsonl whenever the run passes a multiple of `eval_every` rounds, until it ends."""
    evaluator = Evaluator(task, seed=0)
    due_round = eval_every
    while (status := await client.status()).phase != "finished":
        if status.round < due_round:
            await asyncio.sleep(POLL_INTERVAL_S)
            continue
        # The server copies its model when the download begins, so the status just before has the model's run time.
        fetched = await client.fetch_model()
        result = evaluator.evaluate(fetched.vector, fetched.buffers)
        round_ = fetched.position.round
        yield {
            "round": round_,
            "elapsed_s": status.elapsed_s,
            "steps": [member.steps for member in status.members],
            "loss": result.loss,
            "accuracy": result.accuracy,
        }
        due_round = (round_ // eval_every + 1) * eval_every


async def _write_evaluations(settings: dict[str, Any]) -> None:
    task = load_task(settings["task"], Path(settings["data_dir"]) if "data_dir" in settings else None)
    best_effort = BestEffortWrites(settings["out"])
    async with AdminClient(settings["server"], ClientSecurity(os.environ.get("LOSCAR_TOKEN") or None)) as client:
        async for record in evaluate_global_model(client, task, settings["eval_every"]):
            with best_effort:
                append_to_series(Path(settings["out"]), json.dumps(record) + "\n", "elapsed_s")


def main() -> int:
    settings = init_child_process()
    lower_priority()
    torch.set_num_threads(1)
    try:
        event_loops.run(_write_evaluations(settings))
    except LoscarError as error:
        print(f"loscar: {error}", file=sys.stderr)
        return error.exit_code
    return 0


if __name__ == "__main__":
    sys.exit(main())
