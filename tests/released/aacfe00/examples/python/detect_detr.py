"""Fine-tunes DETR, with a new classifier, on a folder of images with annotations in COCO format."""

import argparse
import itertools
import json
from pathlib import Path
from typing import Any

import torch
from PIL import Image
from torch.utils.data import DataLoader
from transformers import AutoImageProcessor, AutoModelForObjectDetection

import millrace

MODEL = "facebook/detr-resnet-50"

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("folder", type=Path, help="holds annotations.json and the images that it names")
parser.add_argument("--steps", type=int, default=200)
parser.add_argument("--batch", type=int, default=4)
parser.add_argument("--size", type=int, default=480, help="images are scaled and padded to this square")
parser.add_argument("--output", type=Path, default=Path("detector"))
args = parser.parse_args()

coco = json.loads((args.folder / "annotations.json").read_text(encoding="utf-8"))
names = {index: category["name"] for index, category in enumerate(coco["categories"])}
classes = {category["id"]: index for index, category in enumerate(coco["categories"])}
objects: dict[int, list[Any]] = {image["id"]: [] for image in coco["images"]}
for each in coco["annotations"]:
    objects[each["image_id"]].append(each | {"category_id": classes[each["category_id"]]})
size, square = {"max_height": args.size, "max_width": args.size}, {"height": args.size, "width": args.size}
processor = AutoImageProcessor.from_pretrained(MODEL, size=size, pad_size=square)


def collate(entries: list[Any]) -> Any:
    images = [Image.open(args.folder / entry["file_name"]).convert("RGB") for entry in entries]
    targets = [{"image_id": entry["id"], "annotations": objects[entry["id"]]} for entry in entries]
    return processor(images=images, annotations=targets, return_tensors="pt")


loader = DataLoader(coco["images"], batch_size=args.batch, shuffle=True, collate_fn=collate)
model = AutoModelForObjectDetection.from_pretrained(MODEL, id2label=names, ignore_mismatched_sizes=True)
model = millrace.parallelize(model.train())  # the matching of boxes and the loss stay in Python
optimizer = torch.optim.AdamW(model.parameters(), lr=2e-5)
epochs = itertools.chain.from_iterable(itertools.repeat(loader))
for step, batch in enumerate(itertools.islice(epochs, args.steps), 1):
    optimizer.zero_grad()
    loss = model(**batch).loss
    loss.backward()
    torch.nn.utils.clip_grad_norm_(model.parameters(), 0.1)
    optimizer.step()
    print(f"step {step}: loss {loss.item():.3f}")
print(millrace.explain(model))

model.save_pretrained(args.output)
processor.save_pretrained(args.output)
