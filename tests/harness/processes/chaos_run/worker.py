"""Worker process of a chaos run: the training loop of the tasks with an audit log attached."""

from __future__ import annotations

import sys
from argparse import ArgumentParser, Namespace
from pathlib import Path

from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook

import loscar
from loscar._join import internal_join_options
from loscar_cli import log_format
from loscar_cli.launch.processes import init_child_process
from loscar_cli.options import add_dataclass_options, read_dataclass_options, to_arguments
from loscar_cli.worker_options import TaskOptions, WorkerOptions
from loscar_lab.tasks import load_task
from loscar_lab.train_task import join_run, make_trainer, train_step
from tests.harness.processes.chaos_run.audit_log import AuditLog


def train(settings: Namespace) -> None:
    options = TaskOptions(**read_dataclass_options(TaskOptions, settings))
    timeouts = read_dataclass_options(WorkerOptions, settings, "connect_timeout", "server_timeout")
    task = load_task(options.task)
    model = task.make_model(options.seed)
    task.make_optimizer(model)  # The first optimizer takes seconds, for which the run must not wait.
    audit_log = AuditLog(settings.folder, settings.name, model)
    register_optimizer_step_pre_hook(audit_log.before_step)
    register_optimizer_step_post_hook(audit_log.after_step)
    with internal_join_options(observer=audit_log):
        network = loscar.NetworkOptions(**timeouts)
        session = join_run(model, settings.server, name=settings.name, slot=int(settings.slot), network=network)
    with session:
        trainer = make_trainer(options, task, model, session)
        while not session.finished:
            train_step(options, trainer, session)
    audit_log.close(session)


def main() -> int:
    parser = ArgumentParser(prog=f"python -m {__package__}.worker")
    add_dataclass_options(parser, WorkerOptions)
    add_dataclass_options(parser, TaskOptions)
    parser.add_argument("--folder", type=Path, required=True)
    log_format.configure("info", "text")
    try:
        train(parser.parse_args(to_arguments(init_child_process()) if "--exit-with-parent" in sys.argv else None))
    except loscar.LoscarError as error:
        log_format.report_error(error)
        return error.exit_code
    return 0


if __name__ == "__main__":
    sys.exit(main())
