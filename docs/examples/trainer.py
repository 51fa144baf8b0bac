"""Fine-tune a language model, and publish its weights after each step.

Usage: python trainer.py FILE, where each line of FILE is one training example.
"""

import copy
import sys
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import save
from transformers import AutoModelForCausalLM, AutoTokenizer

from gossipcache import Cache

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
NAME = "policy"


class Trainer:
    def __init__(self, cache: Cache) -> None:
        self.cache = cache
        self.tokenizer = AutoTokenizer.from_pretrained(MODEL)
        # Train in fp32, because bf16 would round most updates of this size to zero.
        self.model = AutoModelForCausalLM.from_pretrained(MODEL, dtype=torch.float32).train()
        self.optimizer = torch.optim.AdamW(self.model.parameters(), lr=1e-5)
        self.step = 0
        self._snapshot: tuple[int, dict[str, Any], dict[str, Any]] | None = None

    def train_step(self, text: str) -> None:
        state = self.step, self.model.state_dict(), self.optimizer.state_dict()
        self._snapshot = copy.deepcopy(state)
        tokens = self.tokenizer(text, return_tensors="pt").input_ids
        loss = self.model(tokens, labels=tokens).loss
        loss.backward()
        self.optimizer.step()
        self.optimizer.zero_grad()
        self.step += 1

    def publish_weights(self) -> None:
        weights = {name: value.detach().bfloat16() for name, value in self.model.named_parameters()}
        self.cache.import_bytes(save(weights, {"step": str(self.step)}), NAME, replace=True)
        print(f"published step {self.step}", flush=True)

    def roll_back_step(self) -> None:
        """Undo the last published step, both on the workers and in this process."""
        if self._snapshot is None:
            raise RuntimeError("cannot roll back: only the last step can be undone")
        self.cache.rollback(NAME)
        self.step, model_state, optimizer_state = self._snapshot
        self.model.load_state_dict(model_state)
        self.optimizer.load_state_dict(optimizer_state)
        self._snapshot = None
        print(f"rolled back to step {self.step}", flush=True)


def main(path: str) -> None:
    with Cache() as cache:
        trainer = Trainer(cache)
        for text in filter(str.strip, Path(path).read_text().splitlines()):
            trainer.train_step(text)
            trainer.publish_weights()


if __name__ == "__main__":
    main(sys.argv[1])
