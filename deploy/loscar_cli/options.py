"""Makes command-line options from the fields of the configuration's dataclasses (`loscar_core.options`).

`add` declares options, `read` parses their values, and `written` writes them into configuration files. Values are
parsed here and not by argparse, so that a wrong one gives one readable line and a specific exit code instead of the
usage.
"""

from __future__ import annotations

import argparse
import math
import os
import tomllib
import typing
from argparse import ArgumentParser, Namespace
from collections.abc import Collection, Mapping, Sequence
from enum import Enum
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeAlias, TypeVar

from loscar_cli.log_format import FORMATS
from loscar_core.errors import ConfigError
from loscar_core.options import Option, iter_options
from loscar_core.units import read_count, read_duration, read_size, write_count, write_duration

if TYPE_CHECKING:
    from loscar_core.protocol.config import RunConfig
    from loscar_core.server.config import ServerLimits
    from loscar_proto.rpc.auth import ClientSecurity, ServerSecurity

E = TypeVar("E", bound=Enum)
Group: TypeAlias = argparse._ActionsContainer


class Default(str):
    """The default of an option that was not given; a training method may replace it."""

    __slots__ = ()


DEFAULT_SERVER = "127.0.0.1:50051"
DEFAULT_LINK = "rtt=100ms,rate=20mbit"
_LONGEST_S = 1e9
FULL_SYNC_FRACTION = 0.05
"""Largest share of the values sent that dense rounds before checkpoints may have."""

_LARGEST = (1 << 63) - 1


def parse_seconds(option: str, text: str, *, positive: bool = False) -> float:
    """A duration such as 15ms, 2.5s or 10m; with `positive` not 0 either. Raises ConfigError naming the option."""
    value = read_duration(option, text)
    if value > _LONGEST_S:
        raise ConfigError(f"{option} {text!r} is longer than 30 years")
    if value < 0:
        raise ConfigError(f"{option} {text!r} is below 0")
    if positive and value == 0:
        raise ConfigError(f"{option} {text!r} must be above 0")
    return value


def parse_int(option: str, text: str, least: int = 0, most: int = _LARGEST, *, in_bytes: bool = False) -> int:
    """A whole number, also as 1e6 or 124M; in bytes also as 20GB. Raises ConfigError naming the option."""
    value = read_size(option, text) if in_bytes else read_count(option, text)
    if value != value.to_integral_value():
        raise ConfigError(f"{option} {text!r} is not a whole number")
    if value < least:
        raise ConfigError(f"{option} {text!r} is below {least}")
    if value > most:
        raise ConfigError(f"{option} {text!r} is above {most}")
    return int(value)


def parse_float(option: str, text: str) -> float:
    """A finite number. Raises ConfigError naming the option."""
    try:
        value = float(text)
    except ValueError:
        raise ConfigError(f"{option} {text!r} is not a number") from None
    if not math.isfinite(value):
        raise ConfigError(f"{option} {text!r} is not a finite number")
    return value


def parse_positive_float(option: str, text: str) -> float:
    """A finite number above 0. Raises ConfigError naming the option."""
    value = parse_float(option, text)
    if value <= 0:
        raise ConfigError(f"{option} {text!r} is not above 0")
    return value


def parse_steps_or_auto(option: str, text: str | None) -> int | None:
    """A number of steps, or None for "auto"."""
    if text is None or text == "auto":
        return None
    try:
        return parse_int(option, text)
    except ConfigError:
        raise ConfigError(f"{option} {text!r} is neither a number of steps nor auto") from None


def split_per_worker(option: str, text: str, count: int) -> list[str]:
    """Comma-separated texts: one for all, or one for each of `count` workers. Raises ConfigError for another number."""
    values = [piece.strip() for piece in text.split(",")]
    if len(values) not in (1, count):
        raise ConfigError(f"{option} {text!r} has {len(values)} values for {count} workers: give one, or one for each")
    return values if len(values) == count else values * count


def parse_per_worker_floats(option: str, text: str, count: int) -> list[float]:
    """Like `each`, with numbers."""
    values = [parse_float(option, piece) for piece in text.split(",")]
    return (
        values
        if len(values) == count
        else [parse_float(option, piece) for piece in split_per_worker(option, text, count)]
    )


def parse_slowdowns(text: str, count: int) -> list[float]:
    """--slowdown: how many times slower each worker is, at least 1."""
    values = parse_per_worker_floats("--slowdown", text, count)
    if min(values) < 1:
        raise ConfigError(f"--slowdown {text!r} is below 1: a machine can only be made slower")
    return values


def reject_empty(option: str, text: str | None) -> str | None:
    """An option's text, or None if it was not given. Raises ConfigError if it is empty."""
    if text is not None and not text.strip():
        raise ConfigError(f"{option} is empty: give a value or leave it out")
    return text


# --- options from dataclasses -------------------------------------------------------------------------------


def add_fields(group: Group, kind: type, *names: str, exclude: Collection[str] = ()) -> None:
    """Declare a dataclass's options, or only those in `names`. Options without a help text are hidden."""
    for name, field, about in iter_options(kind):
        if name in exclude or (names and name not in names):
            continue
        flag, text, types = f"--{name.replace('_', '-')}", about.help or argparse.SUPPRESS, _types(kind)[field.name]
        if types == (bool,):
            group.add_argument(flag, action="store_true", help=text)
            continue
        if types == (bool, str):  # a flag that may have a value
            group.add_argument(flag, nargs="?", const=True, default=False, metavar=about.metavar, help=text)
            continue
        default = "auto" if about.allows_auto and str not in types else _shown(field.name, field.default)
        shown = None if default is None else Default(default)
        if types == (Path,):
            group.add_argument(flag, metavar=about.metavar, default=shown, help=text, type=Path)
        else:
            group.add_argument(flag, metavar=about.metavar, default=shown, help=text)


def read_fields(kind: type, args: Namespace, *names: str) -> dict[str, Any]:
    """The values of a dataclass's options, or only of those in `names`, by field.

    Raises:
        ConfigError: a value cannot be read, or is outside its option's bounds.
    """
    values = {}
    for name, field, about in iter_options(kind):
        if names and name not in names:
            continue
        text, values[field.name] = getattr(args, name, None), field.default
        if text is not None:
            types = _types(kind)[field.name]
            values[field.name] = _value(f"--{name.replace('_', '-')}", field.name, about, types, text)
    return values


def _value(flag: str, field: str, about: Option, types: tuple[Any, ...], text: Any) -> Any:
    if not isinstance(text, str):  # a path or a flag
        return text
    text = str(text)  # drops the subclass `Default`, which some libraries do not accept as a string
    if about.allows_auto and text == "auto":
        return text if str in types else None
    if about.allows_auto and int in types:
        return parse_steps_or_auto(flag, text)
    if about.parse is not None:
        try:
            return about.parse(text)
        except ConfigError as error:
            raise ConfigError(f"{flag}: {error}") from None
    if types == (int,):
        least, most = int(about.minimum or 0), _LARGEST if about.maximum is None else int(about.maximum)
        return parse_int(flag, text, least, most, in_bytes=field.endswith("_bytes"))
    if types == (float,):
        if field.endswith("_s"):
            return parse_seconds(flag, text, positive=about.exclusive_minimum == 0)
        value = parse_float(flag, text)
        if about.minimum is not None and value < about.minimum:
            raise ConfigError(f"{flag} {text!r} is below {about.minimum:g}")
        if not about.allows(value):
            raise ConfigError(f"{flag} {text} is outside {about.bounds}")
        return value
    return reject_empty(flag, text) if types[-1] is str else parse_enum(types[0], flag, text)


@cache
def _types(kind: type) -> dict[str, tuple[Any, ...]]:
    """The types of a dataclass's fields, without None."""
    hints = typing.get_type_hints(kind)
    return {name: tuple(t for t in typing.get_args(h) or (h,) if t is not type(None)) for name, h in hints.items()}


def _shown(field: str, value: Any) -> str | None:
    """A default value as text."""
    if value is None:
        return None
    if isinstance(value, Enum):
        return str(value.value)
    if field.endswith("_s"):
        return write_duration(value)
    return write_count(value) if isinstance(value, int) else f"{value:g}" if isinstance(value, float) else str(value)


def explicit_options(kind: type, args: Namespace) -> dict[str, Any]:
    """The texts of a dataclass's options that the user has given; a method may change the defaults of the others."""
    found = {name: getattr(args, name, None) for name, _, _ in iter_options(kind)}
    return {name: text for name, text in found.items() if text is not None and not isinstance(text, Default)}


def to_settings(config: Any) -> dict[str, Any]:
    """A dataclass's options for a configuration file, without those that have their default values."""
    found = {}
    for name, field, _ in iter_options(config):
        value = getattr(config, field.name)
        if value != field.default:
            value = value.value if isinstance(value, Enum) else value
            found[name] = value if isinstance(value, int | float) else str(value)
    return found


def to_arguments(settings: Mapping[str, Any]) -> list[str]:
    """Settings as command-line arguments: a list repeats the option, and true makes a flag."""
    each = (
        (f"--{k.replace('_', '-')}", one) for k, v in settings.items() for one in (v if isinstance(v, list) else [v])
    )
    # Joined by "=", since a value may begin with a dash.
    return [flag if one is True else f"{flag}={one}" for flag, one in each if one is not False]


# --- groups that several commands have ----------------------------------------------------------------------


TIMEOUT_OPTIONS = ("start_delay", "worker_timeout", "round_timeout", "recovery_timeout")
TASK_OPTIONS = ("task", "data_dir", "lr", "partition")


def expand_config_file(arguments: Sequence[str]) -> list[str]:
    """Insert the options of `--config FILE` into a command line, before the others.

    Raises:
        ConfigError: the file cannot be read.
    """
    finder = ArgumentParser(add_help=False, allow_abbrev=False)
    finder.add_argument("--config", type=Path)
    found, rest = finder.parse_known_args(arguments)
    if found.config is None or not rest:
        return list(arguments)
    try:
        settings = tomllib.loads(found.config.read_text(encoding="utf-8"))
    except (OSError, ValueError) as error:
        raise ConfigError(f"--config {found.config}: {getattr(error, 'strerror', None) or error}") from None
    return [rest[0], *to_arguments(settings), *rest[1:]]


def add_run_config(parser: ArgumentParser, *without: str) -> None:
    """The options of the run's configuration."""
    from loscar_core.protocol.config import RunConfig

    add_fields(parser.add_argument_group("the run"), RunConfig, exclude=without)


def add_timeouts(parser: ArgumentParser) -> None:
    from loscar_core.server.config import ServerLimits

    add_fields(parser.add_argument_group("timeouts"), ServerLimits, *TIMEOUT_OPTIONS)


def add_task(parser: ArgumentParser, *, per_worker: bool = False) -> None:
    """The options of the task. `many`: there are several workers, whose batch sizes may differ."""
    from loscar._runner.config import WorkerOptions

    group = parser.add_argument_group("the task")
    add_fields(group, WorkerOptions, *TASK_OPTIONS, *(() if per_worker else ("batch_size",)))
    if per_worker:
        group.add_argument("--batch-size", metavar="N[,N…]", help="override the task's; one, or one for each worker")
    group.add_argument("--download", action="store_true", help="fetch missing data first")


def add_client_security(parser: ArgumentParser) -> None:
    """The options with which a client authenticates itself."""
    group = parser.add_argument_group("security")
    text = "the server's ticket, or @FILE with it, in place of address, token and certificate (default: LOSCAR_JOIN)"
    group.add_argument("--join", dest="server", metavar="TICKET", help=text)
    group.add_argument("--token", help="the run's token (default: LOSCAR_TOKEN)")
    group.add_argument("--token-file", metavar="FILE", type=Path, help="read it from here: arguments can be listed")
    group.add_argument("--tls-ca", metavar="FILE", type=Path, help="authority of the server's certificate: TLS on")
    group.add_argument("--tls-cert", metavar="FILE", type=Path, help="own certificate, for mutual TLS")
    group.add_argument("--tls-key", metavar="FILE", type=Path, help="its key")
    group.add_argument("--insecure", action="store_true", help="send the token to another machine without TLS")


def add_server_security(parser: ArgumentParser) -> None:
    group = parser.add_argument_group("the server's security")
    group.add_argument("--token", help="what every call must carry (default: LOSCAR_TOKEN)")
    group.add_argument("--token-file", metavar="FILE", type=Path, help="read it from here: arguments can be listed")
    group.add_argument("--tls-cert", metavar="FILE", type=Path, help="the server's certificate: turns TLS on")
    group.add_argument("--tls-key", metavar="FILE", type=Path, help="its key")
    group.add_argument("--tls-client-ca", metavar="FILE", type=Path, help="authority of the workers' certificates")
    group.add_argument("--insecure", action="store_true", help="serve beyond this machine without TLS and token")
    text = "how others reach this server, for its tickets (default: this machine's outward address)"
    group.add_argument("--advertise", metavar="HOST[:PORT][,…]", help=text)
    text = "the folder for the certificate of its tickets (default: --checkpoint-dir, else ~/.local/state/loscar/PORT)"
    group.add_argument("--credentials-dir", metavar="DIR", type=Path, help=text)


def add_server_address(parser: ArgumentParser) -> None:
    """The addresses of a run's servers."""
    from loscar._runner.config import WorkerOptions

    add_fields(parser, WorkerOptions, "server")


def add_json(parser: ArgumentParser, text: str = "print the result as JSON") -> None:
    parser.add_argument("--json", action="store_true", help=text)


def add_monitoring(parser: ArgumentParser) -> None:
    """The options for metrics and logs."""
    group = parser.add_argument_group("monitoring")
    group.add_argument("--metrics", metavar="HOST:PORT", help="serve Prometheus metrics here; port 0 takes a free one")
    text = (
        "text, json lines, or auto: json where standard error is no terminal (default: $LOSCAR_LOG_FORMAT, else auto)"
    )
    group.add_argument("--log-format", choices=FORMATS, help=text)


def add_dashboard(parser: ArgumentParser) -> None:
    text = "serve a page that shows the run here; port 0 takes a free one"
    parser.add_argument("--dashboard", metavar="HOST:PORT", help=text)


def add_machines(parser: ArgumentParser, *, link: bool = True) -> None:
    """The options of a run's workers: their number, speed and links. `link`: whether to include --link."""
    group = parser.add_argument_group("the workers")
    group.add_argument("--workers", metavar="N", default="4", help="how many workers")
    if link:
        group.add_argument(
            "--link", metavar="SPEC", default=Default(DEFAULT_LINK), help="each worker's link; ; separates"
        )
    group.add_argument("--slowdown", metavar="F[,F…]", help="how many times slower each worker is (default 1,1,1,2)")
    text = "shortest time of a step; the rest is slept. In a simulation, the virtual time of a step"
    group.add_argument("--step-time", metavar="TIME", default=Default("10ms"), help=text)
    text = "each worker's: cpu, cuda, cuda:1 or auto"
    group.add_argument("--device", metavar="NAME[,NAME…]", default=Default("cpu"), help=text)
    group.add_argument("--target-loss", metavar="L", help="end when the average of the live models has this test loss")


def add_trackers(parser: ArgumentParser) -> None:
    """The options for writers of figures."""
    parser.add_argument(
        "--report-to",
        choices=["tensorboard", "wandb"],
        action="append",
        help="hand the figures to TensorBoard or Weights & Biases as well; may be given twice",
    )


# --- conversions --------------------------------------------------------------------------------------------


def read_target_loss(args: Namespace) -> float | None:
    return None if args.target_loss is None else parse_float("--target-loss", args.target_loss)


def read_run_config(args: Namespace) -> RunConfig:
    """The run's configuration, adapted to its method. Raises ConfigError for a wrong value."""
    from loscar_core.methods import apply_method_config
    from loscar_core.protocol.config import RunConfig
    from loscar_proto.system.plugins import load_method

    values = read_fields(RunConfig, args)
    method, shard = load_method(values["method"]), values["shard"]
    values |= {"method": method.to_spec(), "seed": shard.derive_seed(values["seed"])}
    given = {field.name for name, field, _ in iter_options(RunConfig) if name in explicit_options(RunConfig, args)}
    if values["coordinates"] is not None:
        given.add("density")
    # Only shard 0 knows when the run ends, which suffices for methods that need to know it.
    ending = {"rounds": 1} if shard.index else {}
    return RunConfig(**{**apply_method_config(method, {**values, **ending}, given), "rounds": values["rounds"]})


def parse_enum(kind: type[E], option: str, text: str) -> E:
    """The member of an enumeration that an option names. Raises ConfigError, which lists all members."""
    try:
        return kind(text)
    except ValueError:
        known = ", ".join(str(member.value) for member in kind)
        raise ConfigError(f"{option} {text!r} is not one of {known}") from None


def read_server_limits(args: Namespace) -> ServerLimits:
    """The server's limits. Raises ConfigError for a wrong value."""
    from loscar_core.server.config import ServerLimits

    values = read_fields(ServerLimits, args)
    if hasattr(args, "workers"):  # A command that starts its own workers waits for all of them.
        values["min_workers"] = parse_int("--workers", args.workers, 1)
    return ServerLimits(
        **values,
        heartbeat_s=min(2.0, values["worker_timeout_s"] / 4),
        full_sync_fraction=FULL_SYNC_FRACTION if getattr(args, "checkpoint_dir", None) is not None else 0.0,
    )


def read_token(args: Namespace) -> str | None:
    """The run's token, or None. Raises ConfigError if it is given twice, empty, or cannot be read."""
    if args.token is None and args.token_file is None:
        return os.environ.get("LOSCAR_TOKEN") or None
    if args.token is not None and args.token_file is not None:
        raise ConfigError("--token and --token-file: give one of them")
    given: str = args.token
    if args.token_file is not None:
        try:
            given = args.token_file.read_text(encoding="utf-8").strip()
        except (OSError, UnicodeDecodeError) as error:
            reason = getattr(error, "strerror", None) or "not text"
            raise ConfigError(f"--token-file {args.token_file}: {reason}") from None
    if not given:
        raise ConfigError("the token is empty: without --token and --token-file there is none")
    return given


def read_client_security(args: Namespace) -> ClientSecurity:
    from loscar_proto.rpc.auth import ClientSecurity

    return ClientSecurity(read_token(args), args.tls_ca, args.tls_cert, args.tls_key, args.insecure)


def read_server_security(args: Namespace) -> ServerSecurity:
    from loscar_proto.rpc.auth import ServerSecurity

    return ServerSecurity(read_token(args), args.tls_cert, args.tls_key, args.tls_client_ca, args.insecure)
