"""Fine-tune a model of timm on images in DATA/SITE/CLASS/, and score it on DATA/test/CLASS/.

pip install timm
mpirun -n 2 python docs/examples/recipes/images.py samples/images
"""

import common
import timm
import torch
from timm.data import create_dataset, create_transform, resolve_data_config

import hpc_fl

SETTINGS = {
    "name": "images",
    "rounds": 10,
    "exchange": {"codec": "fourbit"},
    "training": {"epochs": 1, "batch_size": 8, "optimizer": {"name": "AdamW", "lr": 1e-3}},
    "checkpoint": {"every": 1},
}

arguments = common.make_parser(__doc__, "resnet18.a1_in1k").parse_args()
classes = sorted({folder.name for folder in arguments.data.glob("*/*/")})
# timm would number each site's classes by itself, and so shift the labels of a site that lacks a class.
class_map = {name: label for label, name in enumerate(classes)}
preprocessing = resolve_data_config(model=timm.create_model(arguments.model))


def read_images(site: str, is_training: bool) -> torch.utils.data.Dataset:
    transform = create_transform(**preprocessing, is_training=is_training, scale=(0.7, 1.0))
    return create_dataset("", str(arguments.data / site), class_map=class_map, transform=transform)


def make_model() -> torch.nn.Module:
    return timm.create_model(arguments.model, pretrained=True, num_classes=len(classes))


sites = {}
for folder in sorted(arguments.data.glob("*/")):
    if folder.name != "test":
        sites[folder.name] = read_images(folder.name, is_training=True)
data = hpc_fl.from_torch(sites, read_images("test", is_training=False))
common.train(arguments, SETTINGS, model=make_model, dataset=data)
