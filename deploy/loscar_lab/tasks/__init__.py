"""The built-in tasks, and the classes for writing your own (docs/experiments.md)."""

from loscar_lab.tasks.base import ArrayDataset, Batch, Evaluation, Task
from loscar_lab.tasks.download import DataFile, resolve_data_dir
from loscar_lab.tasks.registry import download_task, load_task, task_names

__all__ = [
    "ArrayDataset",
    "Batch",
    "DataFile",
    "Evaluation",
    "Task",
    "download_task",
    "load_task",
    "resolve_data_dir",
    "task_names",
]
