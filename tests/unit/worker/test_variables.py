"""Tests that a script's variables are saved as data, and come back in a script that has skipped its training."""

from __future__ import annotations

import io
import json
import textwrap
from collections.abc import Callable
from typing import Any

import pytest
import torch

from loscar._attach.restarts import variables
from loscar._attach.restarts.variables import SavedVariables, ScriptVariables
from loscar_core.errors import ConfigError

IMPORTS = "import collections, copy, threading, numpy as np, torch"


class Script:
    """The global variables of a script whose first lines are `setup`."""

    def __init__(self, setup: str, monkeypatch: pytest.MonkeyPatch) -> None:
        self.variables: dict[str, Any] = {"__name__": "script"}
        self.run(f"{IMPORTS}\n{textwrap.dedent(setup)}")
        monkeypatch.setattr(variables, "_find_scopes", lambda: {"the module script": self.variables})
        monkeypatch.setattr(variables, "_name_module", lambda _: "the module script")
        self._state = ScriptVariables(dict)

    def run(self, source: str) -> None:
        exec(source, self.variables)

    def save(self) -> SavedVariables:
        file = io.BytesIO()
        torch.save(self._state.save(lambda _: False), file)
        return torch.load(io.BytesIO(file.getvalue()), weights_only=True)

    def restore(self, saved: SavedVariables, *, has_same_start: bool = True) -> dict[str, Any]:
        self._state.restore(saved, torch.device("cpu"), has_same_start=has_same_start)
        return self.variables


Restart = Callable[..., dict[str, Any]]


@pytest.fixture
def restart(monkeypatch: pytest.MonkeyPatch) -> Restart:
    def restart(setup: str, training: str, skipping: str = "") -> dict[str, Any]:
        first = Script(setup, monkeypatch)
        first.run(training)
        saved = first.save()
        second = Script(setup, monkeypatch)
        second.run(skipping)
        return second.restore(saved)

    return restart


@pytest.mark.parametrize(
    "value",
    [
        "float('-inf'), 2**70, 'é', b'x', None",
        "{1: {2}, (3, 4): frozenset('a')}",
        "collections.deque([1.5], 3), collections.defaultdict(list, a=[1]), collections.Counter('aab')",
        "np.float32(0.1), np.arange(3), torch.arange(2.0, dtype=torch.bfloat16)",
        "[[index] for index in range(1000)]",
    ],
)
def test_value_comes_back(value: str, restart: Restart) -> None:
    restored = restart("state = None", f"state = {value}", "state = 'skipped'")
    assert repr(restored["state"]) == repr(eval(value, restored))


def test_objects_stay_shared_and_keep_their_identity(restart: Restart) -> None:
    setup = "class Box: pass\nbox = Box(); box.mean = view = torch.zeros(2); original = id(view)"
    restored = restart(setup, "view += 1; other = Box(); other.box, box.other = box, other")
    assert id(restored["view"]) == id(restored["box"].mean) == restored["original"]
    assert restored["view"].tolist() == [1, 1]
    assert restored["box"].other.box is restored["box"]


def test_change_that_only_the_skipping_has_made_is_undone(restart: Restart) -> None:
    restored = restart("patience, history, mean = 0, [], np.zeros(2)", "", "patience = 3; history += [1]; mean += 1")
    assert (restored["patience"], restored["history"], restored["mean"].tolist()) == (0, [], [0, 0])


def test_data_and_unchanged_texts_are_not_saved(monkeypatch: pytest.MonkeyPatch) -> None:
    setup = "token, images, samples = 'secret', torch.randn(1000, 100), [(torch.ones(9), i) for i in range(1000)]"
    script = Script(setup, monkeypatch)
    script.run("batch = images[:2]")
    saved = script.save()
    assert [array.untyped_storage().nbytes() for array in saved["arrays"]] == [2 * 100 * 4]
    assert "secret" not in saved["changes"] + saved["constants"]
    assert len(saved["changes"]) < 1000


def test_samples_that_refer_to_their_owner_are_data(monkeypatch: pytest.MonkeyPatch) -> None:
    setup = "class Owner: pass\nowner = Owner(); owner.step = 0; owner.samples = [[owner, i] for i in range(1000)]"
    script = Script(setup, monkeypatch)
    script.run("owner.step += 1")
    assert len(json.loads(script.save()["changes"])) == 1


def test_module_that_is_not_initialized_yet_is_left_alone(restart: Restart) -> None:
    assert restart("head, step = torch.nn.LazyLinear(2), 0", "step = 5")["step"] == 5


def test_script_from_its_own_checkpoint_keeps_its_settings(monkeypatch: pytest.MonkeyPatch) -> None:
    saved = Script("limit, patience = 10, 0", monkeypatch).save()
    resumed = Script("limit, patience = 20, 2", monkeypatch)
    resumed.run("patience += 1")
    restored = resumed.restore(saved, has_same_start=False)
    assert (restored["limit"], restored["patience"]) == (20, 0)


def test_variable_that_cannot_be_restored_is_named(restart: Restart) -> None:
    with pytest.raises(ConfigError, match=r"the variable `state\['lock'\]` of the module script cannot be restored"):
        restart("state = {}", "state['lock'] = threading.Lock()")


def test_later_variable_that_cannot_be_restored_is_refused_only_if_it_is_used(restart: Restart) -> None:
    restored = restart("", "lock = threading.Lock()")
    with pytest.raises(ConfigError, match="`lock`"):
        restored["lock"].acquire()


def test_script_that_cannot_be_examined_starts_but_is_not_saved(monkeypatch: pytest.MonkeyPatch) -> None:
    script = Script("class Lazy(dict):\n    def keys(self): raise LookupError\nstate = Lazy()", monkeypatch)
    with pytest.raises(ConfigError, match="LookupError"):
        script.save()


@pytest.mark.parametrize(
    "record",
    [
        ["object", "subprocess.Popen", {"fields": []}],
        ["opaque", "builtins.function", "os.system"],
        ["path", "eval", "1"],
    ],
)
def test_snapshot_cannot_name_code_that_the_script_lacks(record: list[Any], monkeypatch: pytest.MonkeyPatch) -> None:
    changes = json.dumps([[["the module script", ".state"], record]])
    with pytest.raises(ConfigError, match="`state`"):
        Script("state = None", monkeypatch).restore(SavedVariables(changes=changes, constants="[]", arrays=[]))


def test_path_record_cannot_call_a_class_of_the_script(monkeypatch: pytest.MonkeyPatch) -> None:
    script = Script("class Shell:\n    def __init__(self, command): raise SystemError\nstate = None", monkeypatch)
    changes = json.dumps([[["the module script", ".state"], ["path", "script.Shell", "command"]]])
    with pytest.raises(ConfigError, match="`state`"):
        script.restore(SavedVariables(changes=changes, constants="[]", arrays=[]))
