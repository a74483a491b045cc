"""Fine-tunes Whisper on a folder of recordings, NAME.wav, and their transcripts, NAME.txt."""

import argparse
import wave
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch.utils.data import DataLoader
from transformers import AutoModelForSpeechSeq2Seq, WhisperProcessor

import millrace

MODEL, RATE = "openai/whisper-tiny", 16000

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("folder", type=Path)
parser.add_argument("--language", default="english")
parser.add_argument("--epochs", type=int, default=3)
parser.add_argument("--steps", type=int, help="stop after this many steps")
parser.add_argument("--batch", type=int, default=4)
parser.add_argument("--output", type=Path, default=Path("transcriber"))
args = parser.parse_args()
recordings: Any = sorted(args.folder.glob("*.wav"))
if len(recordings) < 2:
    parser.error(f"{args.folder} has fewer than two .wav files")
processor = WhisperProcessor.from_pretrained(MODEL, language=args.language, task="transcribe")


def read(path: Path) -> Any:
    with wave.open(str(path)) as file:
        if file.getparams()[:3] != (1, 2, RATE) or file.getnframes() > 30 * RATE:
            raise ValueError(f"{path} must be 16-bit mono at 16 kHz, and at most 30 seconds long")
        return np.frombuffer(file.readframes(file.getnframes()), np.int16) / 32768


def collate(paths: list[Path]) -> dict[str, torch.Tensor]:
    audio = processor.feature_extractor(list(map(read, paths)), sampling_rate=RATE, return_tensors="pt")
    texts = [path.with_suffix(".txt").read_text(encoding="utf-8").strip() for path in paths]
    tokens = processor.tokenizer(texts, padding=True, return_tensors="pt")
    labels = tokens.input_ids.masked_fill(tokens.attention_mask == 0, -100)
    return {"input_features": audio.input_features, "labels": labels[:, 1:]}  # the model adds the first


held_out = max(1, len(recordings) // 10)
train_loader = DataLoader(recordings[held_out:], args.batch, shuffle=True, collate_fn=collate)
test_loader = DataLoader(recordings[:held_out], args.batch, collate_fn=collate)
model = AutoModelForSpeechSeq2Seq.from_pretrained(MODEL).train()
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-5)
with millrace.Trainer(model, optimizer, train={"max_steps": args.steps}) as trainer:
    trainer.plan(next(iter(train_loader)))
    before = trainer.evaluate(test_loader)
    trainer.fit(train_loader, epochs=args.epochs)
    print(f"test loss: {before['loss']:.3f} -> {trainer.evaluate(test_loader)['loss']:.3f}")

model.save_pretrained(args.output)
processor.save_pretrained(args.output)
