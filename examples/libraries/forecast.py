"""Darts: a forecasting model that Lightning trains. The fixed seed makes its untrained layers equal on all workers."""

import sys

import numpy as np
from darts import TimeSeries
from darts.models import NBEATSModel

series = TimeSeries.from_values(
    np.sin(np.arange(200, dtype=np.float32) / 5) + np.random.normal(size=200).astype("f") / 9
)
quiet = {"accelerator": "cpu", "enable_progress_bar": False}
model = NBEATSModel(
    12,
    4,
    n_epochs=300,
    num_stacks=1,
    num_blocks=1,
    num_layers=1,
    layer_widths=16,
    random_state=0,
    pl_trainer_kwargs=quiet,
)
model.fit(series)

model.save(f"{sys.argv[1]}/model.pt")
history = TimeSeries.from_values(np.ones(12, np.float32))
print("saved", NBEATSModel.load(f"{sys.argv[1]}/model.pt").predict(4, history).values().tolist())
