"""Write sample files for language.py: questions on Python's library, with its docstrings as the answers.

python docs/examples/language_sites.py FOLDER
"""

import inspect
import json
import random
import sys
from importlib import import_module
from pathlib import Path

SITES = {
    "files": "os pathlib shutil io tempfile zipfile tarfile",
    "network": "socket ssl smtplib ftplib imaplib ipaddress http.client urllib.parse",
    "numbers": "math cmath decimal fractions statistics random operator",
    "text": "re string textwrap difflib codecs csv json configparser email.message logging",
}

folder = Path(sys.argv[1])
if existing := [site for site in SITES if (folder / f"{site}.jsonl").exists()]:
    sys.exit(f"{folder / existing[0]}.jsonl exists already. Name a new folder for the sample files.")
folder.mkdir(parents=True, exist_ok=True)
for site, modules in SITES.items():
    answers = {}
    for module in map(import_module, modules.split()):
        classes = [one for _, one in inspect.getmembers(module, inspect.isclass)]
        for owner in (module, *classes):
            for name, function in vars(owner).items():
                if inspect.isroutine(function) and not name.startswith("_"):
                    summary = " ".join((inspect.getdoc(function) or "").partition("\n\n")[0].split())
                    if 20 < len(summary) < 120:
                        answers[summary] = f"What does {owner.__name__}.{name} do in Python?"
    lines = [json.dumps({"prompt": prompt, "completion": answer}) for answer, prompt in answers.items()]
    random.Random(0).shuffle(lines)
    (folder / f"{site}.jsonl").write_text("\n".join(lines) + "\n")
