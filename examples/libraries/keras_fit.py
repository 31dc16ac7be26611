"""Keras with the PyTorch backend: a callback joins the run, because Keras optimizers are not PyTorch optimizers."""

import os
import sys
from typing import Any

os.environ["KERAS_BACKEND"] = "torch"
import keras
import numpy as np

import loscar


class Loscar(keras.callbacks.Callback):
    def on_train_begin(self, logs: Any = None) -> None:
        self.session = loscar.join(None, self.model)

    def on_train_batch_end(self, batch: int, logs: Any = None) -> None:
        self.session.step()
        self.model.stop_training = self.session.finished

    def on_train_end(self, logs: Any = None) -> None:
        with self.session:  # Leaving the block waits for the end of the run.
            pass


x = np.random.default_rng().normal(size=(512, 8)).astype("float32")
layers = [keras.layers.Dense(16, "relu"), keras.layers.BatchNormalization(), keras.layers.Dropout(0.1)]
model = keras.Sequential([keras.layers.Input((8,)), *layers, keras.layers.Dense(1)], name="net")
model.compile("adam", "mse")
model.fit(x, x.sum(1, keepdims=True), epochs=10**6, verbose=0, callbacks=[Loscar()])

model.save(f"{sys.argv[1]}/model.keras")
loaded = keras.models.load_model(f"{sys.argv[1]}/model.keras")
print("saved", loaded.predict(np.ones((1, 8), np.float32), verbose=0).tolist())
