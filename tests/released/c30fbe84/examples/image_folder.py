"""Federated training on a folder of images, with random augmentation in every epoch.

python docs/examples/image_folder.py FOLDER
"""

import argparse
from collections.abc import Callable
from pathlib import Path

import numpy as np
import torch
from PIL import Image, ImageDraw, ImageOps
from torch import Tensor, nn
from torch.utils.data import Dataset

import hpc_fl

SIZE = 24


class ImageFolder(Dataset[tuple[Tensor, int]]):
    """Images in one subfolder per class. torchvision's ImageFolder has the same attributes."""

    def __init__(self, root: Path, transform: Callable[[Image.Image], Tensor]) -> None:
        self.classes = sorted(folder.name for folder in root.iterdir() if folder.is_dir())
        self.paths = sorted(root.glob("*/*.png"))
        self.targets = [self.classes.index(path.parent.name) for path in self.paths]
        self.transform = transform

    def __len__(self) -> int:
        return len(self.paths)

    def __getitem__(self, index: int) -> tuple[Tensor, int]:
        with Image.open(self.paths[index]) as image:
            return self.transform(image.convert("RGB")), self.targets[index]


def plain(image: Image.Image) -> Tensor:
    pixels = np.array(image.resize((SIZE, SIZE)), np.float32)
    return torch.from_numpy(pixels).permute(2, 0, 1) / 127.5 - 1


def augmented(image: Image.Image) -> Tensor:
    """Shift the image by up to two pixels, and mirror half of the images."""
    left, top = torch.randint(5, (2,)).tolist()
    image = ImageOps.expand(image.resize((SIZE, SIZE)), 2).crop((left, top, left + SIZE, top + SIZE))
    return plain(ImageOps.mirror(image) if torch.rand(()) < 0.5 else image)


def make_model(classes: int) -> nn.Module:
    return nn.Sequential(
        *(nn.Conv2d(3, 16, 3, padding=1), nn.GroupNorm(4, 16), nn.ReLU(), nn.MaxPool2d(2)),
        *(nn.Conv2d(16, 32, 3, padding=1), nn.GroupNorm(4, 32), nn.ReLU(), nn.AdaptiveMaxPool2d(1)),
        *(nn.Flatten(), nn.Linear(32, classes)),
    )


def draw_shapes(root: Path, count: int) -> None:
    """Write ``count`` training images and a third as many test images of each of three shapes."""
    rng = np.random.default_rng(0)
    for split, images in (("train", count), ("test", max(1, count // 3))):
        for shape in ("ellipse", "line", "rectangle"):
            (root / split / shape).mkdir(parents=True)
            for number in range(images):
                image = Image.new("RGB", (32, 32))
                box = (*rng.integers(2, 10, 2).tolist(), *rng.integers(22, 30, 2).tolist())
                getattr(ImageDraw.Draw(image), shape)(box, fill=tuple(rng.integers(128, 256, 3).tolist()))
                image.save(root / split / shape / f"{number}.png")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("folder", type=Path, help="holds train/CLASS/*.png and test/CLASS/*.png")
    parser.add_argument("--draw", type=int, metavar="N", help="only write N example images per class")
    parser.add_argument("--rounds", type=int, default=15)
    parser.add_argument("--workers", type=int, default=2)
    parser.add_argument("--run-dir", default="runs/images")
    parser.add_argument("--resume", action="store_true")
    args = parser.parse_args()
    if args.draw:
        draw_shapes(args.folder, args.draw)
        return

    train_set = ImageFolder(args.folder / "train", augmented)
    test_set = ImageFolder(args.folder / "test", plain)
    data = hpc_fl.from_torch(train_set, test_set, workers=args.workers)
    config = hpc_fl.make_config(
        {
            "rounds": args.rounds,
            "name": "images",
            "parties": 4,
            "partition": {"name": "dirichlet", "alpha": 1.0},
            "training": {"epochs": 2, "batch_size": 16, "optimizer": {"name": "Adam", "lr": 0.003}},
            "evaluate": {"parties": False},
        }
    )
    result = hpc_fl.train(
        config,
        model=lambda: make_model(len(train_set.classes)),
        dataset=data,
        run_dir=args.run_dir,
        resume=args.resume,
    )
    print(f"test accuracy {result.accuracy:.3f}")


if __name__ == "__main__":
    main()
