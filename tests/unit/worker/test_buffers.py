"""Tests of buffers and frozen parameters: which are synchronized, and how the others are compared."""

from __future__ import annotations

import copy
import math
from collections.abc import Callable
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor, nn

from loscar._torch.flat_model import FlatModel
from loscar_core.errors import ConfigError, ModelMismatchError
from loscar_core.protocol.model_layout import require_same_layout
from loscar_core.protocol.transfer_sizes import MemoryLimits, TransferSizes


class Buffers(nn.Module):
    """A module with every kind of buffer."""

    def __init__(self) -> None:
        super().__init__()
        self.layer = nn.Linear(3, 4)
        self.norm = nn.BatchNorm1d(4)
        self.register_buffer("codes", torch.arange(12.0).reshape(3, 4))
        self.register_buffer("mask", torch.full((3, 3), -math.inf).triu(1))
        self.register_buffer("smallest", torch.tensor([torch.finfo(torch.float32).min, -0.0, 1e-45]))
        self.register_buffer("seed", torch.tensor([2**62 + 12345, -3, 0]))
        self.register_buffer("order", torch.arange(70_000, 70_005, dtype=torch.int32))
        self.register_buffer("started", torch.tensor(False))
        self.register_buffer("narrow", torch.tensor([0.1, 3.0], dtype=torch.bfloat16))
        self.register_buffer("turns", torch.polar(torch.ones(3), torch.arange(3.0)))
        self.register_buffer("places", torch.arange(4).expand(2, 4))
        self.register_buffer("nothing", None)


def bits(module: nn.Module) -> dict[str, bytes]:
    return {
        name: b.detach().contiguous().reshape(-1).view(torch.uint8).numpy().tobytes()
        for name, b in module.named_buffers()
    }


def test_buffers_of_every_kind_are_transferred_exactly() -> None:
    first, second = Buffers(), Buffers()
    for buffer in second.buffers():
        buffer.copy_(torch.ones_like(buffer)) if buffer.dim() < 2 or buffer.stride(0) else None
    assert bits(first) != bits(second)
    source, target = FlatModel(first), FlatModel(second)
    require_same_layout(source.layout, target.layout)
    target.buffers.load(source.read_buffers())
    assert bits(first) == bits(second)
    assert target.read_buffers().tobytes() == source.read_buffers().tobytes()


def test_changing_buffers_come_first_in_the_layout() -> None:
    view = FlatModel(Buffers(), ["codes"])
    names = [spec.name for spec in view.layout.buffers]
    assert names[:3] == ["codes", "norm.running_mean", "norm.running_var"]
    sizes = [spec.size for spec in view.layout.buffers[3:]]
    assert sizes == sorted(sizes)
    saved = {spec.name for spec in view.layout.buffers if spec.persistent}
    assert saved == Buffers().state_dict().keys() - {"layer.weight", "layer.bias", "norm.weight", "norm.bias", "turns"}
    with pytest.raises(ConfigError, match="no buffer 'nothing'"):
        FlatModel(nn.Linear(2, 2), ["nothing"])


def test_integer_and_boolean_buffers_are_averaged() -> None:
    module = Buffers()
    module.smallest.zero_()
    view = FlatModel(module)
    module.norm.num_batches_tracked.fill_(65_537)
    low = view.read_buffers()
    module.norm.num_batches_tracked.fill_(65_535)
    module.seed.neg_()
    module.started.fill_(True)
    view.buffers.load((low + view.read_buffers()) / 2)
    assert module.norm.num_batches_tracked == 65_536
    assert module.seed.tolist() == [0, 0, 0]
    assert module.started, "a flag that one worker has set stays set"


def test_buffers_that_the_run_did_not_change_keep_their_local_values() -> None:
    module = Buffers()
    view = FlatModel(module)
    global_buffers = view.read_buffers()
    view.buffers.load(global_buffers)
    module.codes = torch.full((3, 4), 7.0)  # Some modules assign a new tensor.
    changed = global_buffers.copy()
    changed[:4] = 9  # norm.running_mean
    view.buffers.load(changed, only_changed=True)
    assert module.codes.mean() == 7
    assert module.norm.running_mean.tolist() == [9] * 4
    module.mask = torch.zeros(5, 5)  # A cache can grow like this.
    assert np.isinf(view.read_buffers()).sum() == 3, "the global values replace the resized buffer"
    view.buffers.load(changed)
    assert module.codes.tolist() == torch.arange(12.0).reshape(3, 4).tolist()
    assert module.mask.shape == (5, 5)


def test_keras_non_trainable_variable_is_a_buffer() -> None:
    """Keras layers are not submodules of the model, which keeps their tensors in a dictionary."""

    class Variable:
        def __init__(self, value: Tensor) -> None:
            self.value = value

    class Layer:
        def __init__(self, *variables: Variable) -> None:
            self._non_trainable_variables = variables

    class Model(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            mean, base = (nn.Parameter(torch.zeros(4), requires_grad=False) for _ in range(2))
            self.tensors = nn.ParameterDict({"norm/mean": mean, "frozen/base": base, "kernel": torch.ones(2)})
            self._layers = [Layer(Variable(mean)), Layer()]

        def _flatten_layers(self) -> list[Layer]:
            return self._layers

    layout = FlatModel(Model()).layout
    assert [spec.name for spec in layout.frozen] == ["tensors.frozen/base"]
    assert "tensors.norm/mean" in [spec.name for spec in layout.buffers if spec.persistent]


def test_buffers_above_the_size_limits_are_compared_as_frozen() -> None:
    layout = FlatModel(Buffers(), sizes=TransferSizes(memory=MemoryLimits(synced_buffer_budget=70))).layout
    assert {spec.name for spec in layout.frozen} == {"places"}
    layout = FlatModel(
        Buffers(), sizes=TransferSizes(memory=MemoryLimits(synced_buffer_budget=70, max_integer_buffer_size=4))
    ).layout
    assert {spec.name for spec in layout.frozen} >= {"order"}


# --- Frozen weights -----------------------------------------------------------------------------------------


def frozen(values: Tensor) -> nn.Module:
    model = nn.Linear(2, 2)
    model.base = nn.Parameter(values, requires_grad=False)
    return model


def compare(one: Tensor, other: Tensor) -> None:
    require_same_layout(FlatModel(frozen(one)).layout, FlatModel(frozen(other)).layout)


def flip_last_bit(values: Tensor) -> Tensor:
    """Return `values` with the last bit of each value flipped."""
    int_dtype = {4: torch.int32, 2: torch.int16, 1: torch.int8}[values.element_size()]
    return (values.view(int_dtype) ^ 1).view(values.dtype)


def test_default_dtype_and_device_do_not_affect_the_flat_model() -> None:
    """Scripts set these defaults to build a model in bfloat16 or on a GPU."""
    model = frozen(torch.randn(5000))
    usual, values = (
        FlatModel(model, sizes=TransferSizes(memory=MemoryLimits(synced_buffer_budget=70))).layout,
        FlatModel(model).read_parameters(),
    )
    try:
        torch.set_default_dtype(torch.bfloat16)
        torch.set_default_device("meta")
        view = FlatModel(model, sizes=TransferSizes(memory=MemoryLimits(synced_buffer_budget=70)))
        assert view.layout == usual
        assert np.array_equal(view.read_parameters(), values)
        view.load_parameters(np.arange(6, dtype=np.float32))
        assert view.read_parameters().tolist() == list(range(6))
    finally:
        torch.set_default_dtype(torch.float32)
        torch.set_default_device(None)


DTYPES = [torch.float32, torch.float16, torch.bfloat16]
SHAPES = [(1,), (7,), (64, 64), (4097, 259)]


@pytest.mark.extended
@pytest.mark.parametrize("dtype", DTYPES, ids=str)
@pytest.mark.parametrize("shape", SHAPES, ids=str)
def test_frozen_weights_that_differ_in_the_last_bit_match(dtype: torch.dtype, shape: tuple[int, ...]) -> None:
    for seed in range(20 if math.prod(shape) < 10_000 else 2):
        torch.manual_seed(seed)
        base = torch.randn(shape).to(dtype)
        compare(base, flip_last_bit(base))
        mask = torch.rand(shape) < 0.01
        compare(base, torch.where(mask, flip_last_bit(base), base))


@pytest.mark.parametrize("dtype", DTYPES, ids=str)
@pytest.mark.parametrize("shape", SHAPES, ids=str)
@pytest.mark.parametrize(
    "change",
    [
        lambda x: torch.randn_like(x),
        lambda x: -x,
        lambda x: x * 1.1,
        lambda x: x.flip(0) if x.numel() > 1 else x + 1,
        lambda x: torch.where(torch.arange(x.numel()).reshape(x.shape) == 0, math.nan, x),
    ],
    ids=["random", "negated", "scaled", "flipped", "NaN"],
)
def test_different_frozen_weights_are_rejected(
    dtype: torch.dtype, shape: tuple[int, ...], change: Callable[[Tensor], Tensor]
) -> None:
    torch.manual_seed(1)
    base = torch.randn(shape).to(dtype)
    with pytest.raises(ModelMismatchError, match=r"frozen base .* has other values: length .* in this worker, length"):
        compare(base, change(base).to(dtype))


def test_special_frozen_values_are_compared_correctly() -> None:
    compare(torch.tensor([0.0, 1.0]), torch.tensor([-0.0, 1.0]))
    non_finite = torch.tensor([math.nan, math.inf, -math.inf, 2.0])
    compare(non_finite, non_finite.clone())
    compare(torch.zeros(5), torch.zeros(5))
    compare(torch.empty(0), torch.empty(0))
    with pytest.raises(ModelMismatchError):
        compare(torch.zeros(5), torch.full((5,), 1e-9))


def test_a_fine_tuned_model_is_not_its_base() -> None:
    """In bfloat16, a short training changes most values by no more than their last bit."""
    torch.manual_seed(0)
    base = nn.Sequential(*(nn.Linear(256, 256) for _ in range(24)), nn.Linear(2, 2))
    tuned = copy.deepcopy(base)
    for model in (base, tuned):
        model[:-1].requires_grad_(False)
    with torch.no_grad():
        for parameter in tuned[:-1].parameters():
            parameter += 0.01 * parameter.std() * torch.randn_like(parameter)
    with pytest.raises(ModelMismatchError):
        require_same_layout(FlatModel(base.bfloat16()).layout, FlatModel(tuned.bfloat16()).layout)


def test_packed_integer_weights_are_compared() -> None:
    torch.manual_seed(0)
    packed = torch.randint(0, 256, (300, 200), dtype=torch.uint8)
    mask = torch.rand(packed.shape) < 1e-4
    compare(packed, torch.where(mask, packed ^ 16, packed))
    for other in (torch.randint(0, 256, (300, 200), dtype=torch.uint8), packed.flip(0)):
        with pytest.raises(ModelMismatchError):
            compare(packed, other)
    with pytest.raises(ModelMismatchError):
        compare(torch.arange(8, dtype=torch.uint8), torch.tensor([9, 1, 2, 3, 4, 5, 6, 7], dtype=torch.uint8))
    # Seeds and counters are not weights, so their values are not compared.
    compare(torch.tensor([1, 0]), torch.tensor([1 << 40, 17]))


def test_four_bit_weights_match_whichever_dtype_they_were_quantized_from() -> None:
    """bitsandbytes 0.51.0 scales blocks of 64 weights by their maximum, and packs two codes into each row of a column
    (`quantize_4bit` in functional.py). Rounding a float16 checkpoint to bfloat16 first changes some of the codes."""

    def quantize(weights: Tensor) -> Tensor:
        codes = (7.5 * weights.float() / weights.float().abs().amax(1, keepdim=True) + 7.5).round().byte().view(-1, 2)
        return codes[:, :1] * 16 + codes[:, 1:]

    checkpoint = torch.randn(224, 256, 64, generator=torch.Generator().manual_seed(0)).half()
    for weights in checkpoint:
        compare(quantize(weights), quantize(weights.bfloat16()))
    with pytest.raises(ModelMismatchError):
        compare(quantize(checkpoint[0]), quantize(checkpoint[1]))


class Quantized(Tensor):
    """A tensor subclass of values and scales that supports almost no operations."""

    values: Tensor
    scales: Tensor

    @staticmethod
    def __new__(cls, values: Tensor, scales: Tensor) -> Quantized:
        tensor: Quantized = torch.Tensor._make_wrapper_subclass(cls, values.shape, dtype=torch.float32)  # type: ignore
        tensor.values, tensor.scales = values, scales
        return tensor

    def __tensor_flatten__(self) -> tuple[list[str], None]:
        return ["values", "scales"], None

    @staticmethod
    def __tensor_unflatten__(inner: dict[str, Tensor], *_: Any) -> Quantized:
        return Quantized(inner["values"], inner["scales"])

    @classmethod
    def __torch_dispatch__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func is torch.ops.aten.detach.default:
            return Quantized(args[0].values, args[0].scales)
        raise NotImplementedError(f"Quantized: {func}")


def test_quantized_weights_are_compared_by_their_inner_tensors() -> None:
    def quantized(value: int, scale: float) -> Tensor:
        return Quantized(torch.full((4, 4), value, dtype=torch.int8), torch.full((4,), scale))

    compare(quantized(1, 0.5), quantized(1, 0.5))
    with pytest.raises(ModelMismatchError, match=r"base\.values int8"):
        compare(quantized(1, 0.5), quantized(2, 0.5))
    with pytest.raises(ModelMismatchError, match=r"base\.scales float32"):
        compare(quantized(1, 0.5), quantized(1, 0.25))


def with_buffer(values: Tensor) -> nn.Module:
    model = nn.Linear(2, 2)
    model.register_buffer("edges", values)
    return model


@pytest.mark.filterwarnings("ignore:Sparse")
@pytest.mark.parametrize("to_sparse", [Tensor.to_sparse, Tensor.to_sparse_csr], ids=["coo", "csr"])
def test_sparse_buffers_are_compared(to_sparse: Callable[[Tensor], Tensor]) -> None:
    """Graph models store their edges in sparse buffers."""
    same, flipped = torch.eye(4), torch.eye(4).flip(0)
    first, second, other = (FlatModel(with_buffer(to_sparse(values))).layout for values in (same, same, flipped))
    assert not first.buffers
    require_same_layout(first, second)
    with pytest.raises(ModelMismatchError, match="frozen edges"):
        require_same_layout(first, other)


def test_buffer_that_changes_shape_after_joining_logs_a_warning(caplog: pytest.LogCaptureFixture) -> None:
    """Quantization ranges get their shape in the first step. A worker that joins earlier cannot average them."""
    module = with_buffer(torch.zeros(1))
    module.register_buffer("cache", torch.zeros(1), persistent=False)
    view = FlatModel(module, ["cache"])
    module.edges, module.cache = torch.ones(3), torch.ones(3)
    for _ in range(2):
        assert view.read_buffers().size == view.layout.buffer_size == 2
    assert [message.split()[1] for message in caplog.messages] == ["edges"]


@pytest.mark.parametrize("lazy", [nn.LazyLinear(3), nn.LazyBatchNorm1d(affine=False)], ids=str)
def test_uninitialized_lazy_module_is_rejected(lazy: nn.Module) -> None:
    with pytest.raises(ConfigError, match=r"1\.\w+ has no shape yet") as raised:
        FlatModel(nn.Sequential(nn.Linear(2, 2), lazy))
    assert "run the model once" in raised.value.hint


@pytest.mark.parametrize("where", ["parameter", "frozen", "buffer"])
def test_tensors_on_the_meta_device_are_rejected(where: str) -> None:
    """Offloaded layers are on the meta device between their uses."""
    model = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4))
    if where == "buffer":
        model[1].running_mean = torch.empty(4, device="meta")
    else:
        model[0].to("meta").requires_grad_(where == "parameter")
    with pytest.raises(ConfigError, match=r"(0\.weight|1\.running_mean) has no values here") as raised:
        FlatModel(model)
    assert "offloaded" in raised.value.hint


def test_layout_mismatch_names_the_tensor() -> None:
    def layout(**changes: Any) -> Any:
        model = frozen(torch.ones(3))
        for name, value in changes.items():
            model.register_buffer(name, value)
        return FlatModel(model).layout

    for one, other, text in (
        ({}, {"table": torch.ones(2)}, r"only this worker has table float32\[2\] among its buffers"),
        ({"table": torch.ones(2)}, {}, r"only the run has table float32\[2\] among its buffers"),
        (
            {"table": torch.ones(2)},
            {"table": torch.ones(3)},
            r"table float32\[2\] where .* table float32\[3\]",
        ),
        ({"table": torch.ones(2)}, {"table": torch.ones(2).char()}, r"table float32\[2\] where .* table int8\[2\]"),
    ):
        with pytest.raises(ModelMismatchError, match=text):
            require_same_layout(layout(**one), layout(**other))


def test_swapped_values_are_restored_after_an_evaluation_has_moved_them() -> None:
    """With cuDNN, `flatten_parameters` gives the weights of a recurrent layer other memory."""
    layer = nn.LSTM(4, 4)
    layer.register_buffer("scale", torch.ones(2))
    model = FlatModel(layer)
    local = model.read_values()
    with model.swap_values(np.zeros_like(model.read_parameters()), np.zeros(2, np.float32)), torch.no_grad():
        layer.scale = layer.scale.clone()
        for weight in layer.parameters():
            weight.set_(weight.clone())
    assert np.array_equal(model.read_values(), local)


def test_small_tensor_is_fingerprinted_without_an_empty_product(monkeypatch: pytest.MonkeyPatch) -> None:
    """Apple's GPUs reject such a product before PyTorch 2.10."""
    monkeypatch.setattr(Tensor, "mv", lambda *_: pytest.fail("the matrix has no rows"))
    layer = nn.Linear(4, 4)
    layer.register_buffer("inv_freq", torch.ones(64), persistent=False)
    assert FlatModel(layer).layout.non_persistent[0].fingerprint[0] == 8
