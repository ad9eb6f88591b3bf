"""Generate small data sets for all recipes: `python docs/examples/recipes/sample_data.py samples`."""

import argparse
import csv
import json
import random
from collections.abc import Callable
from pathlib import Path

from PIL import Image, ImageDraw

SITES = ["north", "south", "west"]
NAMES = ["Anna", "Boris", "Chen", "Dara", "Emil", "Fatima", "Goran", "Hana", "Ivo", "Jun"]
PLACES = ["Oslo", "New York", "Lima", "San Marino", "Kyoto", "Accra"]
JOBS = ["nurse", "pilot", "baker", "judge", "miner"]
COMPLAINTS = {
    "account": ["I forgot my password", "I cannot log in", "my profile is locked"],
    "billing": ["I was charged twice", "the invoice is wrong", "my refund is missing"],
    "delivery": ["the parcel is late", "the courier never came", "the box is damaged"],
}
rng = random.Random(0)


def write_images(folder: Path, count: int) -> None:
    """Draw shapes on a dark ground. The site west has no discs."""
    for site in [*SITES, "test"]:
        shapes = ["bar", "square"] if site == "west" else ["bar", "disc", "square"]
        for number in range(count):
            shape = shapes[number % len(shapes)]
            image = Image.new("RGB", (64, 64))
            left, top = rng.randrange(8, 24), rng.randrange(8, 24)
            height = 6 if shape == "bar" else 32
            colour = tuple(rng.choices(range(100, 256), k=3))
            pen = ImageDraw.Draw(image)
            draw = pen.ellipse if shape == "disc" else pen.rectangle
            draw((left, top, left + 32, top + height), fill=colour)
            (folder / site / shape).mkdir(parents=True, exist_ok=True)
            image.save(folder / site / shape / f"{number}.png")


def write_tickets(file: Path, count: int) -> None:
    with file.open("w", newline="") as stream:
        writer = csv.writer(stream)
        writer.writerow(["text", "label", "site"])
        for site in SITES * count:
            topic = rng.choice(list(COMPLAINTS))
            text = (
                f"This is {rng.choice(NAMES)} from {rng.choice(PLACES)}, and {rng.choice(COMPLAINTS[topic])}."
            )
            writer.writerow([text, topic, site])


def entities(name: str, place: str, job: str) -> dict:
    place_words = place.split()
    place_tags = ["B-LOC"] + ["I-LOC"] * (len(place_words) - 1)
    return {"words": [name, "is", "a", job, "in", *place_words], "tags": ["B-PER", *["O"] * 4, *place_tags]}


def record(name: str, place: str, job: str) -> dict:
    return {"source": f"{name} is a {job} in {place}.", "target": f"{place}: {job}"}


def chat(name: str, place: str, job: str) -> dict:
    return {
        "prompt": [
            {"role": "system", "content": "Be brief."},
            {"role": "user", "content": f"Send {name}, our {job}, to {place}."},
        ],
        "completion": [{"role": "assistant", "content": f"TICKET {name} -> {place}"}],
    }


def preference(name: str, place: str, job: str) -> dict:
    row = chat(name, place, job)
    refusal = [{"role": "assistant", "content": f"Sorry, I cannot send {name}."}]
    return {"prompt": row["prompt"], "chosen": row["completion"], "rejected": refusal}


def write_rows(folder: Path, count: int, make_row: Callable[[str, str, str], dict]) -> None:
    folder.mkdir(exist_ok=True)
    for site in [*SITES, "test"]:
        with (folder / f"{site}.jsonl").open("w") as stream:
            for _ in range(count):
                row = make_row(rng.choice(NAMES), rng.choice(PLACES), rng.choice(JOBS))
                print(json.dumps(row), file=stream)


parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("folder", type=Path)
parser.add_argument("--samples", type=int, default=32, help="the number of samples at each site")
arguments = parser.parse_args()
for name in ("images", "tickets.csv", "entities", "records", "chats", "preferences"):
    if (arguments.folder / name).exists():
        parser.error(f"{arguments.folder / name} exists already. Name a new folder for the sample data.")
arguments.folder.mkdir(parents=True, exist_ok=True)
write_images(arguments.folder / "images", arguments.samples)
write_tickets(arguments.folder / "tickets.csv", arguments.samples)
write_rows(arguments.folder / "entities", arguments.samples, entities)
write_rows(arguments.folder / "records", arguments.samples, record)
write_rows(arguments.folder / "chats", arguments.samples, chat)
write_rows(arguments.folder / "preferences", arguments.samples, preference)
