"""Tune a small Llama in full, between federated parties that each shard it over their ranks with FSDP2.

    mpirun -n 4 python llama_parties.py --ranks-per-party 2           on one machine
    sbatch -N 2 --ntasks-per-node=2 slurm/parties.sbatch llama_parties.py    a party on each node

Each party has its own text. Without --texts, these are modules of Python's library, of different lengths.
Without --model, the Llama is new and reads bytes. The script saves after each round, and resumes when it
starts again.
"""

import argparse
import sysconfig
from contextlib import suppress
from pathlib import Path

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
import transformers
from torch.distributed.fsdp import fully_shard

from hpc_fl.optimizers import FedAvg, party_mesh

LIBRARY = Path(sysconfig.get_path("stdlib"))
parser = argparse.ArgumentParser()
parser.add_argument("--model", help="a pretrained model, such as HuggingFaceTB/SmolLM2-135M")
parser.add_argument("--texts", nargs="+", type=Path, default=[LIBRARY / "bisect.py", LIBRARY / "fnmatch.py"])
parser.add_argument("--ranks-per-party", type=int)
parser.add_argument("--rounds", type=int, default=10)
parser.add_argument("--lr", type=float)
parser.add_argument("--folder", type=Path, default=Path("runs/llama_parties"))
args = parser.parse_args()

mesh = party_mesh(args.ranks_per_party)
party, inside = mesh["across"].get_local_rank(), mesh["inside"]
text = args.texts[party % len(args.texts)].read_text()

torch.manual_seed(0)  # All parties start with the same weights.
if args.model:
    model = transformers.AutoModelForCausalLM.from_pretrained(args.model, dtype=torch.float32).train()
    tokens = transformers.AutoTokenizer.from_pretrained(args.model)(text)["input_ids"]
else:
    sizes = {"hidden_size": 64, "intermediate_size": 128, "num_hidden_layers": 2, "num_attention_heads": 4}
    model = transformers.LlamaForCausalLM(transformers.LlamaConfig(vocab_size=256, **sizes))
    tokens = list(text.encode())
rows = torch.tensor(tokens).unfold(0, 64, 64)

for module in (*model.model.layers, model):
    fully_shard(module, mesh=inside)
optimizer = torch.optim.AdamW(model.parameters(), lr=args.lr or (1e-4 if args.model else 3e-3))
federation = FedAvg(model, mesh["across"], weight=len(rows), codec="fourbit")

# torch writes a checkpoint's .metadata last, so a folder with one is complete.
saved = {"run": federation.checkpoint(optimizer)}
if complete := sorted(args.folder.glob("round_*/.metadata")):
    dcp.load(saved, checkpoint_id=complete[-1].parent)

while federation.rounds < args.rounds:
    # One epoch. The ranks of a party must take equally many steps, but the parties need not.
    order = torch.randperm(len(rows), generator=torch.Generator().manual_seed(federation.rounds))
    losses = []
    for batch in rows[order[: len(order) // inside.size() * inside.size()]].split(4 * inside.size()):
        own = batch[inside.get_local_rank() :: inside.size()].to(mesh.device_type)
        loss = model(input_ids=own, labels=own, use_cache=False).loss
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        losses.append(loss.detach())
    federation.round()

    dcp.save(saved, checkpoint_id=args.folder / f"round_{federation.rounds:05d}")
    previous = args.folder / f"round_{federation.rounds - 1:05d}"
    if dist.get_rank() == 0 and federation.rounds > 1 and not previous.is_symlink():
        for file in [*previous.glob(".metadata"), *previous.glob("__*.distcp")]:
            file.unlink()
        with suppress(OSError):  # The folder stays if it holds other files.
            previous.rmdir()
    if inside.get_local_rank() == 0:
        mean = torch.stack(losses).mean()
        print(f"round {federation.rounds}, party {party} with {len(rows)} rows: loss {mean:.6f}", flush=True)

federation.close()
dist.destroy_process_group()
