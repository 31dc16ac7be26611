"""Stable-Baselines3: PPO reads no `DataLoader`, so a callback stops training when the run finishes."""

import sys

import numpy as np
from stable_baselines3 import PPO
from stable_baselines3.common.callbacks import BaseCallback

import loscar


class StopWhenFinished(BaseCallback):
    def _on_step(self) -> bool:
        return not run.finished


agent = PPO("MlpPolicy", "CartPole-v1", device="cpu", n_steps=256)
with loscar.attach() as run:
    agent.learn(10**9, callback=StopWhenFinished())

agent.save(f"{sys.argv[1]}/agent.zip")
loaded = PPO.load(f"{sys.argv[1]}/agent.zip", device="cpu")
print("saved", loaded.policy.predict_values(loaded.policy.obs_to_tensor(np.ones((1, 4)))[0]).item())
