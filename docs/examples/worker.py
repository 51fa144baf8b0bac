"""Complete each line of standard input, with the latest weights that trainer.py has published.

Usage: python worker.py
"""

import hashlib
import sys
import threading
import time
from pathlib import Path

import torch
from safetensors import safe_open
from safetensors.torch import load_model
from transformers import AutoConfig, AutoModelForCausalLM, AutoTokenizer

from gossipcache import Cache
from gossipcache.errors import GossipcacheError

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
NAME = "policy"
PATH = Path("policy.safetensors")


class Worker:
    def __init__(self, cache: Cache) -> None:
        self.cache = cache
        self.tokenizer = AutoTokenizer.from_pretrained(MODEL)
        config = AutoConfig.from_pretrained(MODEL)
        self.model = AutoModelForCausalLM.from_config(config, dtype=torch.bfloat16).eval()
        self._lock = threading.Lock()
        self._loaded = threading.Event()

    def watch_weights(self) -> None:
        while True:
            try:
                for _ in self.cache.watch(NAME):
                    self.reload_weights()
            except GossipcacheError as error:
                print(f"keeping the old weights: {error}", flush=True)
                time.sleep(1)  # A new watch starts with the current version, so we retry it.

    def reload_weights(self) -> None:
        result = self.cache.export(NAME, PATH, overwrite=True, link=True)
        with self._lock:
            load_model(self.model, PATH)
        self._loaded.set()
        with safe_open(PATH, "pt") as file:
            step = file.metadata()["step"]
        print(
            f"loaded step {step}: weights {hash_weights(self.model)},"
            f" size {result.size / 1e6:.1f} MB, network {result.network_bytes / 1e6:.1f} MB",
            flush=True,
        )

    def complete_prompt(self, prompt: str) -> str:
        inputs = self.tokenizer(prompt, return_tensors="pt")
        self._loaded.wait()
        with self._lock:
            (tokens,) = self.model.generate(**inputs, max_new_tokens=4, do_sample=False)
        return str(self.tokenizer.decode(tokens))


def hash_weights(model: torch.nn.Module) -> str:
    """Return a short hash of the bf16 weights in memory, to compare them between processes."""
    digest = hashlib.sha256()
    for value in model.parameters():
        digest.update(value.detach().bfloat16().view(torch.uint8).cpu().numpy().data)
    return digest.hexdigest()[:12]


def main() -> None:
    worker = Worker(Cache())
    threading.Thread(target=worker.watch_weights, daemon=True).start()
    for line in sys.stdin:
        if prompt := line.strip():
            print(f"completed {worker.complete_prompt(prompt)!r}", flush=True)


if __name__ == "__main__":
    main()
