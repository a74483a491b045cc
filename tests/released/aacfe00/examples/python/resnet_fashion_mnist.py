"""Fine-tunes an ImageNet ResNet-18 from timm, with a new head, on Fashion-MNIST."""

import argparse
import gzip
from pathlib import Path

import timm
import torch
from torch.utils.data import DataLoader, TensorDataset

import millrace

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--data", type=Path, default=Path("/usr/share/datasets/fashion-mnist"))
parser.add_argument("--steps", type=int, default=200, help="at most one epoch")
parser.add_argument("--batch", type=int, default=64)
parser.add_argument("--test-samples", type=int, default=2000)
parser.add_argument("--output", type=Path, default=Path("resnet18.pt"))
args = parser.parse_args()


def read_idx(name: str, header_bytes: int) -> torch.Tensor:
    content = bytearray(gzip.decompress((args.data / name).read_bytes()))
    return torch.frombuffer(content, dtype=torch.uint8, offset=header_bytes)


def load(split: str, count: int) -> TensorDataset:
    images = read_idx(f"{split}-images-idx3-ubyte.gz", 16).view(-1, 1, 28, 28)[:count]
    labels = read_idx(f"{split}-labels-idx1-ubyte.gz", 8)[:count]
    return TensorDataset((images / 255 - 0.286) / 0.353, labels.long())


train_loader = DataLoader(load("train", args.steps * args.batch), batch_size=args.batch, shuffle=True)
test_set = load("t10k", args.test_samples)

model = timm.create_model("hf-hub:timm/resnet18.a1_in1k", pretrained=True, in_chans=1, num_classes=10)
head = [p for name, p in model.named_parameters() if name.startswith("fc.")]
body = [p for name, p in model.named_parameters() if not name.startswith("fc.")]
optimizer = torch.optim.AdamW([{"params": body, "lr": 2e-3}, {"params": head, "lr": 1e-2}])
scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, T_max=len(train_loader))
loss = torch.nn.CrossEntropyLoss()

model = millrace.parallelize(model)
for images, labels in train_loader:
    loss(model(images), labels).backward()
    optimizer.step()
    optimizer.zero_grad()
    scheduler.step()

model.eval()
with torch.no_grad():
    correct = sum((model(x).argmax(1) == y).sum() for x, y in DataLoader(test_set, args.batch))
print(f"test accuracy: {correct / len(test_set):.1%}")

torch.save(model.state_dict(), args.output)
