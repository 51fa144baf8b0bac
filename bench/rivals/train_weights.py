"""Write the weights for `python -m bench delta --data DIRECTORY`, from real AdamW steps.

    train_weights.py DIRECTORY [--steps N] [--warm-up-steps N]

This fine-tunes SmolLM2-135M on Python's documentation. It saves the model as bf16 after each of the
first steps, and as fp32 before and after 20 steps. It requires torch, transformers and
safetensors, and 4 GB of memory.
"""

import argparse
import json
from pathlib import Path
from pydoc_data.topics import topics

import torch
from safetensors.torch import save_file
from transformers import AutoModelForCausalLM, AutoTokenizer

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
LEARNING_RATE, WARM_UP_LEARNING_RATE = 1e-5, 1e-6
BATCH_TOKENS = 96
FINE_TUNE_STEPS = 20
SHARDS, LAYERS_PER_SHARD = 5, 2


def load_model():
    model = AutoModelForCausalLM.from_pretrained(MODEL, dtype=torch.float32).train()
    # The published weights are bf16, so each one starts in the middle of its rounding interval and
    # would rarely change. We randomize the low bits, as a long training run does.
    for weights in model.parameters():
        noise = torch.randint(-0x7FFF, 0x8000, weights.shape, dtype=torch.int32)
        weights.data.view(torch.int32).add_(noise * (weights.data != 0))
    return model


def write_pairs(directory, side, tensors, step_label):
    """Write one side of the `shards` and `header` pairs, which hold only the first layers."""
    metadata, merged = {"step": step_label}, {}
    shards = directory / "shards" / side
    shards.mkdir(parents=True, exist_ok=True)
    (shards / "config.json").write_text(json.dumps(metadata))
    for number in range(SHARDS):
        layers = range(number * LAYERS_PER_SHARD, (number + 1) * LAYERS_PER_SHARD)
        prefixes = tuple(f"model.layers.{layer}." for layer in layers)
        shard = {name: tensor for name, tensor in tensors.items() if name.startswith(prefixes)}
        save_file(shard, shards / f"model-{number}.safetensors", metadata)
        merged |= shard
    (directory / "header").mkdir(exist_ok=True)
    save_file(merged, directory / "header" / side, metadata)


def write_fine_tune(directory, side, model):
    """Write one side of the `fine-tune` pair, in the precision of the training."""
    path = directory / "fine-tune" / side
    path.parent.mkdir(parents=True, exist_ok=True)
    save_file({name: weights.detach() for name, weights in model.named_parameters()}, path)


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("directory", type=Path)
    parser.add_argument("--steps", type=int, choices=range(FINE_TUNE_STEPS + 1), default=7)
    parser.add_argument("--warm-up-steps", type=int, default=13)
    arguments = parser.parse_args()

    torch.manual_seed(1)
    model = load_model()
    text = "\n".join(topics.values())[:30_000]
    tokens = AutoTokenizer.from_pretrained(MODEL)(text, return_tensors="pt").input_ids
    batches = iter(tokens.split(BATCH_TOKENS, dim=1))
    optimizer = torch.optim.AdamW(model.parameters(), weight_decay=0.0, fused=True)

    def train_step(learning_rate):
        optimizer.param_groups[0]["lr"] = learning_rate
        batch = next(batches)
        model(batch, labels=batch).loss.backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        optimizer.zero_grad()

    # Adam's first steps are atypical, because they move every weight by the full learning rate.
    for _ in range(arguments.warm_up_steps):
        train_step(WARM_UP_LEARNING_RATE)
    write_fine_tune(arguments.directory / "pairs", "a", model)
    (arguments.directory / "data").mkdir(parents=True, exist_ok=True)
    for version in range(1 + arguments.steps):
        if version:
            train_step(LEARNING_RATE)
        tensors = {name: weights.detach().bfloat16() for name, weights in model.named_parameters()}
        path = arguments.directory / "data" / f"v{version}.safetensors"
        save_file(tensors, path)
        if version < 2:
            # The second label is longer, so that the weights move in the file.
            side, label = (("a", "1"), ("b", "1000000000000"))[version]
            write_pairs(arguments.directory / "pairs", side, tensors, label)
        print(path, flush=True)
    for _ in range(FINE_TUNE_STEPS - arguments.steps):
        train_step(LEARNING_RATE)
    write_fine_tune(arguments.directory / "pairs", "b", model)


if __name__ == "__main__":
    main()
