"""Declares and parses command-line options, mostly from the fields of configuration dataclasses.

`add_dataclass_options` declares the options of a dataclass (see `loscar_core.options`), `read_dataclass_options` parses
their values, and `to_settings` converts them back for a child process. argparse keeps the values as strings and
this module parses them, so that an invalid value produces one line and a specific exit code instead of the usage text.

All parsers raise a ConfigError that names the option. Their `option` argument is that name, such as "--workers".
"""

from __future__ import annotations

import argparse
import math
import os
import shutil
import typing
from argparse import ArgumentParser, Namespace
from collections.abc import Collection, Iterable, Mapping, Sequence
from enum import Enum
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeAlias

from loscar_cli.extras import require_package
from loscar_cli.log_format import LOG_FORMATS
from loscar_cli.worker_options import TaskOptions
from loscar_core.errors import ConfigError
from loscar_core.options import Option, iter_options
from loscar_core.redaction import redact_command
from loscar_core.system.files import read_user_text
from loscar_core.units import read_count, read_duration, read_size, write_count, write_duration

if TYPE_CHECKING:
    from loscar_core.protocol.config import RunConfig
    from loscar_core.server.config import ServerLimits
    from loscar_proto.rpc.auth import ClientSecurity

Group: TypeAlias = argparse._ActionsContainer


class DefaultOptionValue(str):
    """Marks a string as an option's default, so that it can be distinguished from the same value given by the user."""

    __slots__ = ()


DEFAULT_LINK = "rtt=100ms,rate=20mbit"
DEFAULT_EVAL_EVERY = 5
MAX_LOCAL_WORKERS = 64
_MAX_DURATION_S = 1e9
_MAX_INT = (1 << 63) - 1


def parse_seconds(option: str, text: str, *, positive: bool = False) -> float:
    """Parse a non-negative duration such as "15ms", "2.5s" or "10m" into seconds. `positive` also rejects 0."""
    value = read_duration(option, text)
    if value > _MAX_DURATION_S:
        raise ConfigError(f"{option} must be at most 30 years, got {text!r}")
    if value < 0:
        raise ConfigError(f"{option} must be at least 0, got {text!r}")
    if positive and value == 0:
        raise ConfigError(f"{option} must be greater than 0, got {text!r}")
    return value


def parse_int(option: str, text: str, minimum: int = 0, maximum: int = _MAX_INT, *, in_bytes: bool = False) -> int:
    """Parse an integer in [minimum, maximum], such as "1e6" or "124M". `in_bytes` also accepts sizes such as "20GB"."""
    value = read_size(option, text) if in_bytes else read_count(option, text)
    if value != value.to_integral_value():
        raise ConfigError(f"{option} must be an integer, got {text!r}")
    if value < minimum:
        raise ConfigError(f"{option} must be at least {minimum}, got {text!r}")
    if value > maximum:
        raise ConfigError(f"{option} must be at most {maximum}, got {text!r}")
    return int(value)


def parse_float(option: str, text: str) -> float:
    try:
        value = float(text)
    except ValueError:
        raise ConfigError(f"{option} must be a number, got {text!r}") from None
    if not math.isfinite(value):
        raise ConfigError(f"{option} must be a finite number, got {text!r}")
    return value


def split_per_worker(option: str, text: str, count: int) -> list[str]:
    """Split a comma-separated list into one string for each of `count` workers. A single value applies to all."""
    values = [item.strip() for item in text.split(",")]
    if len(values) not in (1, count):
        raise ConfigError(f"{option} must be one value, or one for each of the {count} workers, got {text!r}")
    return values if len(values) == count else values * count


def reject_empty(option: str, text: str | None) -> str | None:
    """Return `text` unchanged, or raise ConfigError if it is blank. None means that the option was not given."""
    if text is not None and not text.strip():
        raise ConfigError(f"{option} is empty: give a value or omit the option")
    return text


# --- Options generated from dataclasses ---


def to_flag(name: str) -> str:
    """Return the command-line spelling of an option name: "max_steps" becomes "--max-steps"."""
    return f"--{name.replace('_', '-')}"


def add_dataclass_options(group: Group, cls: type, *names: str, exclude: Collection[str] = ()) -> None:
    """Declare the options of dataclass `cls`, or only those in `names`. Options without a help text are hidden."""
    for name, field, spec in iter_options(cls):
        if name in exclude or (names and name not in names):
            continue

        # Values stay strings here, and `_parse_field` converts them once all sources of options are merged.
        types = _field_types(cls)[field.name]
        kwargs: dict[str, Any]
        if types == (bool,):
            kwargs = {"action": "store_true"}
        else:
            default = "auto" if spec.allows_auto and str not in types else _format_default(field.name, field.default)
            kwargs = {"default": None if default is None else DefaultOptionValue(default), "metavar": spec.metavar}
            if types == (Path,):
                kwargs["type"] = Path

        group.add_argument(to_flag(name), help=spec.help or argparse.SUPPRESS, **kwargs)


def read_dataclass_options(cls: type, args: Namespace, *names: str) -> dict[str, Any]:
    """Parse the options of dataclass `cls`, or only those in `names`, into keyword arguments for its constructor.

    Raises:
        ConfigError: If a value is malformed or outside the option's bounds.
    """
    values = {}
    for name, field, spec in iter_options(cls):
        if names and name not in names:
            continue
        text = getattr(args, name, None)
        if text is None:
            values[field.name] = field.default
        else:
            values[field.name] = _parse_field(to_flag(name), field.name, spec, _field_types(cls)[field.name], text)
    return values


def _parse_field(flag: str, field: str, spec: Option, types: tuple[Any, ...], text: Any) -> Any:
    """Parse the value of one option according to its field's types, unit suffix (`_s`, `_bytes`) and bounds."""
    if not isinstance(text, str):  # argparse has already converted paths and flags.
        return text
    text = str(text)  # Some libraries reject subclasses of str, such as `DefaultOptionValue`.

    # The word `auto` and an option's own parser take precedence over its type.
    if spec.allows_auto:
        if text == "auto":
            return text if str in types else None
        if int in types:
            try:
                return parse_int(flag, text)
            except ConfigError:
                raise ConfigError(f"{flag} must be a number of steps or auto, got {text!r}") from None
    if spec.parse is not None:
        try:
            return spec.parse(text)
        except ConfigError as error:
            raise ConfigError(f"{flag}: {error}") from None

    # Numbers may have a unit, and must lie within the field's bounds.
    if types == (int,):
        maximum = int(min(spec.maximum, _MAX_INT))
        return parse_int(flag, text, int(max(spec.minimum, 0)), maximum, in_bytes=field.endswith("_bytes"))
    if types == (float,):
        if field.endswith("_s"):
            return parse_seconds(flag, text, positive=spec.exclusive_minimum == 0)
        value = parse_float(flag, text)
        if value < spec.minimum:
            raise ConfigError(f"{flag} must be at least {spec.minimum:g}, got {text!r}")
        if not spec.allows(value):
            raise ConfigError(f"{flag} must be in {spec.bounds}, got {text}")
        return value

    if types[-1] is str:
        return reject_empty(flag, text)
    members = {member.value: member for member in spec.choices or types[0]}  # Only enums are left.
    if text not in members:
        raise ConfigError(f"{flag} must be one of {', '.join(members)}, got {text!r}")
    return members[text]


@cache
def _field_types(cls: type) -> dict[str, tuple[Any, ...]]:
    """Map each field of dataclass `cls` to the members of its type union, excluding None."""
    hints = typing.get_type_hints(cls)
    return {name: tuple(t for t in typing.get_args(h) or (h,) if t is not type(None)) for name, h in hints.items()}


def _format_default(field: str, value: Any) -> str | None:
    """Format a field's default value in the syntax that the command line accepts."""
    if value is None:
        return None
    if isinstance(value, Enum):
        return str(value.value)
    if field.endswith("_s"):
        return write_duration(value)
    if isinstance(value, int):
        return write_count(value)
    return f"{value:g}" if isinstance(value, float) else str(value)


def explicit_options(cls: type, args: Namespace) -> dict[str, Any]:
    """Return the unparsed values of the options of dataclass `cls` that the user gave explicitly, by option name."""
    values = {name: getattr(args, name, None) for name, _, _ in iter_options(cls)}
    return {
        name: text for name, text in values.items() if text is not None and not isinstance(text, DefaultOptionValue)
    }


def to_settings(config: Any) -> dict[str, Any]:
    """Return the non-default options of a dataclass instance as numbers and strings, by option name."""
    settings = {}
    for name, field, _ in iter_options(config):
        value = getattr(config, field.name)
        if value != field.default:
            value = value.value if isinstance(value, Enum) else value
            settings[name] = value if isinstance(value, int | float) else str(value)
    return settings


def to_arguments(settings: Mapping[str, Any]) -> list[str]:
    """Convert settings to command-line arguments. A list repeats the option, True is a flag, and False is omitted."""
    arguments = []
    for name, setting in settings.items():
        for value in setting if isinstance(setting, list) else [setting]:
            if value is True:
                arguments.append(to_flag(name))
            elif value is not False:
                arguments.append(f"{to_flag(name)}={value}")  # Use "=", because a value may start with a dash.
    return arguments


# --- Option groups shared by several commands ---


TIMEOUT_OPTIONS = ("start_delay", "worker_timeout", "round_timeout", "recovery_timeout")
LENGTH_OPTIONS = ("steps", "split_work", "duration", "max_steps", "rounds")
SERVER_ONLY_OPTIONS = ("shard", "steps", "split_work")
"""Options of a run that commands with their own server and built-in tasks do not offer."""

TASK_OPTIONS = ("task", "data_dir", "lr", "partition")


def add_run_config(parser: ArgumentParser, *exclude: str) -> None:
    """Declare the options of `RunConfig`, except those named in `exclude`."""
    from loscar_core.protocol.config import RunConfig

    add_dataclass_options(parser.add_argument_group("run length"), RunConfig, *LENGTH_OPTIONS, exclude=exclude)
    add_dataclass_options(parser.add_argument_group("synchronization"), RunConfig, exclude=(*LENGTH_OPTIONS, *exclude))


def add_script_seed_option(parser: ArgumentParser) -> None:
    """Declare the option `seed` of `RunConfig` for a command that may split a script's work."""
    text = "seed for selections, and for a split script that sets none (default: random with split work, else 0)"
    parser.add_argument("--seed", metavar="N", help=text)


def add_timeout_options(parser: ArgumentParser) -> None:
    from loscar_core.server.config import ServerLimits

    add_dataclass_options(parser.add_argument_group("timeouts"), ServerLimits, *TIMEOUT_OPTIONS)


def add_task_options(parser: ArgumentParser, *exclude: str) -> None:
    """Declare the options that select the task of emulated workers, except those named in `exclude`."""
    group = parser.add_argument_group("built-in tasks")
    add_dataclass_options(group, TaskOptions, *TASK_OPTIONS, "download", exclude=exclude)
    group.add_argument("--batch-size", metavar="N[,N…]", help="batch size for all or for each worker (default: task's)")


def add_client_security(parser: ArgumentParser) -> None:
    """Declare the token and TLS options of a client."""
    group = parser.add_argument_group("security without a join URL")
    text = "file with the run's token (default: the token in LOSCAR_TOKEN)"
    group.add_argument("--token-file", metavar="FILE", type=Path, help=text)
    text = "CA certificate of the server, or `system` for the CAs that this machine trusts; enables TLS"
    group.add_argument("--tls-ca", metavar="FILE", type=Path, help=text)
    text = "allow sending the token to a remote host without TLS, or using another account's server without a token"
    group.add_argument("--insecure", action="store_true", help=text)


def add_server_security(parser: ArgumentParser) -> None:
    group = parser.add_argument_group("server security")
    text = "file with the token that clients must send (default: the token in LOSCAR_TOKEN)"
    group.add_argument("--token-file", metavar="FILE", type=Path, help=text)
    group.add_argument("--tls-cert", metavar="FILE", type=Path, help="server certificate; enables TLS")
    group.add_argument("--tls-key", metavar="FILE", type=Path, help="private key for --tls-cert")
    group.add_argument("--insecure", action="store_true", help="accept clients without TLS or a token")
    add_advertise_option(group)
    text = "directory for the self-signed certificate (default: --checkpoint-dir, else ~/.local/state/loscar/PORT)"
    group.add_argument("--credentials-dir", metavar="DIR", type=Path, help=text)


def add_advertise_option(group: Group) -> None:
    text = "addresses to put in join URLs (default: this machine's outbound address)"
    group.add_argument("--advertise", metavar="HOST[:PORT][,…]", help=text)


def add_server_address(parser: ArgumentParser) -> None:
    """Declare the positional argument that names the server, in the syntax of `parse_servers`."""
    text = "join URL, @FILE or HOST:PORT (default: LOSCAR_JOIN, else the run launched in this directory)"
    parser.add_argument("server", nargs="?", metavar="JOIN_URL", help=text)


def add_training_command(parser: ArgumentParser) -> None:
    """Declare `--workers` and `-- COMMAND`. `CommandParser` stores all words after `--` unchanged in `command`."""
    text = "training command; the model that its PyTorch optimizer trains joins the run"
    parser.add_argument("command", nargs="*", default=[], metavar="-- COMMAND", help=text)
    parser.add_argument("--workers", metavar="N", help="start COMMAND this many times (default: once for each GPU)")


def check_training_command(command: Sequence[str]) -> None:
    """Raise ConfigError if the words after `--` name no program."""
    if not command or not command[0].strip():
        raise ConfigError("the command after `--` is empty" if command else "a training command is missing").with_hint(
            "name a program, as in `-- python train.py`, and check that the shell variables in the command are set"
        )
    if shutil.which(command[0]) is None:
        raise ConfigError(f"{redact_command(command)[0]}: no such program, or it is not executable").with_hint(
            "check the spelling and PATH, and start a script with its interpreter, as in `python train.py`"
        )


def add_extra_buffers_option(parser: ArgumentParser) -> None:
    text = "further untrained tensors of COMMAND's model to average, the same on all machines"
    parser.add_argument("--extra-buffers", metavar="NAME[,…]", type=lambda names: names.split(","), help=text)


def read_workers(args: Namespace) -> int | None:
    return None if args.workers is None else parse_int("--workers", args.workers, 1, MAX_LOCAL_WORKERS)


def add_json_option(parser: ArgumentParser, text: str = "print the result as JSON") -> None:
    parser.add_argument("--json", action="store_true", help=text)


def add_log_format_option(parser: ArgumentParser) -> None:
    text = "auto means text on a terminal and JSON lines otherwise (default: $LOSCAR_LOG_FORMAT)"
    parser.add_argument("--log-format", choices=LOG_FORMATS, help=text)


def add_dashboard_option(parser: ArgumentParser) -> None:
    text = "serve the web dashboard here; port 0 picks a free port, and the prefix http:// turns off TLS"
    parser.add_argument("--dashboard", metavar="HOST:PORT", help=text)


def add_emulated_worker_options(parser: ArgumentParser) -> None:
    """Declare the number, speed and devices of emulated workers, and their network links."""
    group = parser.add_argument_group("workers")
    group.add_argument("--workers", metavar="N", default="4", help="number of workers")
    text = "emulated link for all workers, or one per worker separated by ;"
    group.add_argument("--link", metavar="SPEC", default=DefaultOptionValue(DEFAULT_LINK), help=text)
    group.add_argument("--slowdown", metavar="F[,F…]", help="slowdown factor of each worker (default: 1,1,1,2)")
    text = "minimum duration of a step, enforced by sleeping; in a simulation, the simulated duration"
    group.add_argument("--step-time", metavar="TIME", default=DefaultOptionValue("10ms"), help=text)
    text = "device for all or for each worker: cpu, cuda, cuda:1 or auto"
    group.add_argument("--device", metavar="NAME[,NAME…]", default=DefaultOptionValue("cpu"), help=text)


def add_evaluation_options(parser: ArgumentParser, *, eval_every: str | None = None) -> None:
    """Declare when a simulation tests its model, and at which loss it stops."""
    group = parser.add_argument_group("evaluation")
    group.add_argument("--target-loss", metavar="L", help="stop when the model reaches this test loss")
    text = "test the model every N rounds; 0 disables this"
    if eval_every is None:
        text += f" (default: {DEFAULT_EVAL_EVERY} with --target-loss, else 0)"
    group.add_argument("--eval-every", metavar="N", default=eval_every, help=text)


def add_muted_option(parser: ArgumentParser) -> None:
    """Declare the hidden option of a container that leaves the run's warnings to the main worker in its terminal."""
    parser.add_argument("--muted", action="store_true", help=argparse.SUPPRESS)


def add_tracker_options(parser: ArgumentParser) -> None:
    parser.add_argument(
        "--report-to",
        choices=["tensorboard", "wandb"],
        action="append",
        help="also send metrics to TensorBoard or Weights & Biases; may be repeated",
    )


# --- Conversion of parsed arguments to configuration objects ---


def read_metrics_address(args: Namespace) -> str | None:
    """Return the value of `--metrics`, if any. Raises ConfigError if it is empty or its package is missing."""
    if args.metrics is not None:
        require_package("prometheus-client", "metrics", "--metrics")
    return reject_empty("--metrics", args.metrics)


def read_target_loss(args: Namespace) -> float | None:
    return None if args.target_loss is None else parse_float("--target-loss", args.target_loss)


def read_eval_every(args: Namespace) -> int:
    """Return the number of rounds between two evaluations, or 0 if the run has none."""
    if args.eval_every is None:
        return 0 if args.target_loss is None else DEFAULT_EVAL_EVERY
    eval_every = parse_int("--eval-every", args.eval_every)
    if eval_every == 0 and args.target_loss is not None:
        raise ConfigError("--target-loss needs evaluations, but --eval-every 0 disables them")
    return eval_every


def read_run_config(args: Namespace) -> RunConfig:
    """Build the run's configuration, applying the defaults and requirements of the selected training method."""
    from loscar_core.methods import apply_method_config
    from loscar_core.protocol.config import RunConfig
    from loscar_core.protocol.training_policy import TrainingPolicy
    from loscar_core.selection.selectors import SelectionKind
    from loscar_core.server.config import ServerLimits
    from loscar_core.system.plugins import load_method

    values = read_dataclass_options(RunConfig, args)
    method = load_method(values["method"])
    shard = values["shard"]
    if shard.count > 1 and (args.run_name is None or args.min_workers is None):
        raise ConfigError("--shard needs --run-name and --min-workers, with the same values on all shards")
    values |= {"method": method.to_spec(), "seed": shard.derive_seed(values["seed"])}
    explicit = explicit_options(RunConfig, args)
    explicit_fields = {field.name for name, field, _ in iter_options(RunConfig) if name in explicit}
    # Only shard 0 knows the run's length. Give the other shards a placeholder, so that they pass the check of methods
    # that require a length.
    placeholder = {"rounds": 1} if shard.index else {}
    adapted = apply_method_config(method, values | placeholder, explicit_fields)
    config = RunConfig(**{**adapted, "rounds": values["rounds"]})
    if config.selection is SelectionKind.ALL and "density" in explicit and config.density != 1:
        raise ConfigError("--density has no effect with --selection all, which sends every weight")
    asks_for_guard = explicit_options(ServerLimits, args).get("divergence_factor", "off") != "off"
    if asks_for_guard and not TrainingPolicy.for_run(config).guards_divergence:
        raise ConfigError(f"--divergence-factor is not for method {method.name}, which averages every update")
    return config


def read_server_limits(args: Namespace) -> ServerLimits:
    """Build the server's limits, including the heartbeat interval that follows from the options."""
    from loscar_core.server.config import ServerLimits

    values = read_dataclass_options(ServerLimits, args)
    if hasattr(args, "workers"):  # A command that starts its own workers waits for all of them.
        values["min_workers"] = parse_int("--workers", args.workers, 1)
    return ServerLimits(**values, heartbeat_s=min(2.0, values["worker_timeout_s"] / 4))


def read_token(args: Namespace) -> str | None:
    """Return the token from `--token-file` or `LOSCAR_TOKEN`, or None if there is none.

    Raises:
        ConfigError: If the file cannot be read or is empty.
    """
    if args.token_file is None:
        return os.environ.get("LOSCAR_TOKEN") or None
    try:
        token = read_user_text(args.token_file).strip()
    except OSError as error:
        raise ConfigError(f"--token-file {args.token_file}: {error.strerror}") from None
    if not token:
        raise ConfigError(f"--token-file {args.token_file} is empty: write the token into it, or omit the option")
    return token


def reject_given(args: Namespace, names: Iterable[str], reason: str) -> None:
    """Raise ConfigError if the user has given one of these options. `reason` follows its name in the message."""
    for name in names:
        value = getattr(args, name)
        if value not in (None, False) and not isinstance(value, DefaultOptionValue):
            raise ConfigError(f"{to_flag(name)} {reason}")


def read_client_security(args: Namespace) -> ClientSecurity:
    """Return a client's token and TLS settings. Raises ConfigError if a join URL would replace the user's options."""
    from loscar_proto.rpc.address import find_default_server
    from loscar_proto.rpc.auth import ClientSecurity
    from loscar_proto.rpc.join_url import is_join_url

    servers = (args.server or find_default_server() or "").split(";")
    if all(server.startswith("@") or is_join_url(server) for server in servers):
        reject_given(args, ("token_file", "tls_ca"), "has no effect with a join URL, which has its own credentials")
    return ClientSecurity(read_token(args), args.tls_ca, args.insecure)
