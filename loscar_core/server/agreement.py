"""How far an average moves the consensus: further where the workers differ.

The mean of k vectors that point in the same direction is as long as each of them; of k unrelated ones it is shorter by
√k. Contributions differ in most directions, and then the consensus moves less than any worker. So the server multiplies
their mean by

    ρ = r^1.5,   r = Σ‖δ̂ᵢ‖ / ‖Σδ̂ᵢ‖ within 1 and √k

which is 1 where all agree, for each run of 512 selected coordinates by itself: these are neighbours in the model, and
workers agree on some tensors more than on others. Exponent and size are measured. With an exponent of 1 the consensus
moves as far as one worker; if averages are rare, each has to last for many steps, and more is better. Decoupled DiLoCo
(arXiv 2604.21428) has a related rule for whole tensors.
"""

from __future__ import annotations

import numpy as np

from loscar_core.codec.values import RUN
from loscar_core.protocol.replica import Floats

EXPONENT = 1.5


def norms(values: Floats) -> Floats:
    """The length of each run of 512 values, the last of which may be shorter; ⌈n/512⌉ float32."""
    whole = values[: values.size // RUN * RUN].reshape(-1, RUN)
    rest = values[whole.size :]
    with np.errstate(over="ignore"):
        squares = np.einsum("ij,ij->i", whole, whole)
        found: Floats = np.sqrt(np.append(squares, rest.dot(rest)) if rest.size else squares)
    return found


def lengthen(total: Floats, lengths: Floats, count: int) -> None:
    """Multiply a sum by ρ, in place.

    Args:
        total: Σδ̂ᵢ, n float32.
        lengths: Σ norms(δ̂ᵢ).
        count: k, the number of contributions that are not zero.
    """
    together = norms(total)
    ratios = np.divide(lengths, together, out=np.ones_like(together), where=(together > 0) & np.isfinite(together))
    factors = np.clip(ratios, 1, np.float32(count) ** 0.5) ** np.float32(EXPONENT)
    total *= np.repeat(factors, RUN)[: total.size]
