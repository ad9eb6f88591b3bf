"""Fine-tune a model of timm on images in DATA/SITE/CLASS/, and score it on DATA/test/CLASS/.

pip install timm
hpc-fl train docs/examples/recipes/images.yaml -n 2 data.args.path=samples/images
mpirun -n 2 python docs/examples/recipes/images.py samples/images
"""

from pathlib import Path

import common
import timm
import torch
from timm.data import create_dataset, create_transform, resolve_data_config

import hpc_fl


def read_classes(path: str) -> list[str]:
    return sorted({folder.name for folder in Path(path).glob("*/*/")})


def make_data(path: str, run_config: hpc_fl.Config) -> hpc_fl.LocalData:
    # timm would number each site's classes by itself, and so shift the labels of a site that lacks a class.
    class_map = {name: label for label, name in enumerate(read_classes(path))}
    if not class_map:
        raise hpc_fl.HpcFlError(f"{path} must hold the folders test/CLASS/, and SITE/CLASS/ for each site")
    preprocessing = resolve_data_config(model=timm.create_model(run_config.model.args["pretrained"]))

    def read_images(site: str, is_training: bool) -> torch.utils.data.Dataset:
        transform = create_transform(**preprocessing, is_training=is_training, scale=(0.7, 1.0))
        return create_dataset("", str(Path(path, site)), class_map=class_map, transform=transform)

    sites = {}
    for folder in sorted(Path(path).glob("*/")):
        if folder.name != "test":
            sites[folder.name] = read_images(folder.name, is_training=True)
    return hpc_fl.from_torch(sites, read_images("test", is_training=False))


def make_model(pretrained: str, run_config: hpc_fl.Config) -> torch.nn.Module:
    classes = read_classes(run_config.data.args["path"])
    return timm.create_model(pretrained, pretrained=True, num_classes=len(classes))


if __name__ == "__main__":
    common.train(__file__, common.make_parser(__doc__).parse_args())
