"""The networks of the built-in tasks.

Initial values come from PyTorch's global CPU generator in a fixed order, so a seed determines them. No weights are
tied.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise
from typing import cast

from torch import Tensor, nn
from torch.nn import functional


def mlp(sizes: Sequence[int]) -> nn.Sequential:
    """Create a multilayer perceptron with ReLU activations.

    Args:
        sizes: The layer widths. The network maps float32 (b, sizes[0]) to (b, sizes[-1]).

    Example:
        >>> from loscar_lab.tasks.models import mlp
        >>> mlp((4, 16, 2))(torch.zeros(8, 4)).shape
        torch.Size([8, 2])
    """
    layers: list[nn.Module] = []
    for inputs, outputs in pairwise(sizes):
        layers += [nn.Linear(inputs, outputs), nn.ReLU()]
    return nn.Sequential(*layers[:-1])


def _conv3x3(inputs: int, outputs: int, stride: int) -> nn.Conv2d:
    return nn.Conv2d(inputs, outputs, 3, stride=stride, padding=1, bias=False)


class _Subsample(nn.Module):
    """A parameter-free shortcut that keeps every `stride`-th pixel and fills the new channels with zeros."""

    def __init__(self, stride: int, new_channels: int) -> None:
        super().__init__()
        self.stride = stride
        self.new_channels = new_channels

    def forward(self, x: Tensor) -> Tensor:
        before = self.new_channels // 2
        x = x[:, :, :: self.stride, :: self.stride]
        return functional.pad(x, (0, 0, 0, 0, before, self.new_channels - before))


class BasicBlock(nn.Module):
    """A residual block of two 3 x 3 convolutions: (b, inputs, h, w) -> (b, outputs, h / stride, w / stride).

    If the shape changes, the shortcut is a learned 1 x 1 convolution with `project`, and subsampling without it.
    """

    def __init__(self, inputs: int, outputs: int, stride: int, *, project: bool) -> None:
        super().__init__()
        self.conv1 = _conv3x3(inputs, outputs, stride)
        self.norm1 = nn.BatchNorm2d(outputs)
        self.conv2 = _conv3x3(outputs, outputs, 1)
        self.norm2 = nn.BatchNorm2d(outputs)
        self.shortcut: nn.Module
        if stride == 1 and inputs == outputs:
            self.shortcut = nn.Identity()
        elif project:
            self.shortcut = nn.Sequential(
                nn.Conv2d(inputs, outputs, 1, stride=stride, bias=False), nn.BatchNorm2d(outputs)
            )
        else:
            self.shortcut = _Subsample(stride, outputs - inputs)

    def forward(self, x: Tensor) -> Tensor:
        out = functional.relu(self.norm1(self.conv1(x)))
        out = self.norm2(self.conv2(out))
        return functional.relu(out + self.shortcut(x))


class ResNet(nn.Module):
    """A residual network (He et al., arXiv 1512.03385) that maps float32 images (b, 3, h, w) to logits (b, classes).

    Args:
        classes: Number of classes.
        widths: Number of channels in each stage. Every stage after the first halves the resolution.
        blocks: Number of residual blocks per stage.
        project: Whether shortcuts that change the shape are 1 x 1 convolutions instead of parameter-free subsampling.
        stem_stride: Stride of the first convolution. With 2, a 64 x 64 image costs as much as a 32 x 32 image with 1.

    Example:
        >>> from loscar_lab.tasks.models import ResNet
        >>> ResNet(10, (8, 16), blocks=1, project=True)(torch.zeros(2, 3, 32, 32)).shape
        torch.Size([2, 10])
    """

    def __init__(
        self, classes: int, widths: Sequence[int], blocks: int, *, project: bool, stem_stride: int = 1
    ) -> None:
        super().__init__()
        self.stem = _conv3x3(3, widths[0], stem_stride)
        self.norm = nn.BatchNorm2d(widths[0])
        stages: list[nn.Module] = []
        channels = widths[0]
        for stage, width in enumerate(widths):
            for block in range(blocks):
                stride = 2 if stage > 0 and block == 0 else 1
                stages.append(BasicBlock(channels, width, stride, project=project))
                channels = width
        self.stages = nn.Sequential(*stages)
        self.head = nn.Linear(channels, classes)
        for module in self.modules():
            if isinstance(module, nn.Conv2d):
                nn.init.kaiming_normal_(module.weight, mode="fan_out", nonlinearity="relu")

    def forward(self, x: Tensor) -> Tensor:
        x = functional.relu(self.norm(self.stem(x)))
        x = self.stages(x)
        return cast(Tensor, self.head(x.mean(dim=(2, 3))))


def resnet20(classes: int) -> ResNet:
    """Create a ResNet-20 for 32 x 32 images with `classes` outputs.

    Example:
        >>> from loscar_lab.tasks.models import resnet20
        >>> sum(p.numel() for p in resnet20(10).parameters())
        269722
    """
    return ResNet(classes, (16, 32, 64), 3, project=False)


def resnet18(classes: int, *, stem_stride: int = 1) -> ResNet:
    """Create a ResNet-18 with `classes` outputs, a 3 x 3 first convolution of stride `stem_stride`, and no max pooling.

    Example:
        >>> from loscar_lab.tasks.models import resnet18
        >>> sum(p.numel() for p in resnet18(10).parameters())
        11173962
    """
    return ResNet(classes, (64, 128, 256, 512), 2, project=True, stem_stride=stem_stride)


class Gpt(nn.Module):
    """A small decoder-only transformer without dropout that maps int64 tokens (b, t) to logits (b, t, vocabulary).

    Args:
        vocabulary: Number of distinct tokens.
        context: The maximum sequence length t.
        width: The embedding dimension, a multiple of `heads`.
        layers: Number of transformer blocks.
        heads: Number of attention heads.

    Example:
        >>> from loscar_lab.tasks.models import Gpt
        >>> Gpt(65, context=16, width=32, layers=1, heads=2)(torch.zeros(2, 16, dtype=torch.int64)).shape
        torch.Size([2, 16, 65])
    """

    def __init__(self, vocabulary: int, *, context: int, width: int, layers: int, heads: int) -> None:
        super().__init__()
        self.tokens = nn.Embedding(vocabulary, width)
        self.positions = nn.Embedding(context, width)
        self.blocks = nn.ModuleList(
            nn.TransformerEncoderLayer(
                width, heads, 4 * width, dropout=0.0, activation="gelu", batch_first=True, norm_first=True
            )
            for _ in range(layers)
        )
        self.norm = nn.LayerNorm(width)
        self.head = nn.Linear(width, vocabulary, bias=False)
        for name, parameter in self.named_parameters():
            if parameter.ndim == 2:
                # The two layers that write into the residual stream are scaled down with its depth.
                into_stream = name.endswith(("out_proj.weight", "linear2.weight"))
                nn.init.normal_(parameter, std=0.02 / (2 * layers) ** 0.5 if into_stream else 0.02)
            elif name.endswith("bias"):
                nn.init.zeros_(parameter)

    def forward(self, tokens: Tensor) -> Tensor:
        length = tokens.shape[1]
        x = self.tokens(tokens) + self.positions.weight[:length]
        mask = nn.Transformer.generate_square_subsequent_mask(length, device=x.device, dtype=x.dtype)
        for block in self.blocks:
            x = block(x, mask, is_causal=True)
        return cast(Tensor, self.head(self.norm(x)))


__all__ = ["Gpt", "ResNet", "mlp", "resnet18", "resnet20"]
