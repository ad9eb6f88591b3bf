"""A run folder, or an export, loads in transformers or PEFT as the model that the run has returned."""

import errno
import hashlib
import sys
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import peft
import pytest
import torch
import transformers as hf
from laws.batch_runs import QUIET, train
from safetensors import safe_open
from safetensors.torch import load_file, save_file
from support import fork_server, jobs
from support.folders import contents
from torch import nn
from typer.testing import CliRunner

import hpc_fl
from hpc_fl.cli import app
from hpc_fl.core.telemetry import read_jsonl
from hpc_fl.errors import CheckpointError, ConfigError

GENERATOR = torch.Generator().manual_seed(0)
TOKENS = torch.randint(3, 20, (12, 6), generator=GENERATOR)
TEXT = {"input_ids": TOKENS, "attention_mask": torch.ones_like(TOKENS), "labels": TOKENS}
TOPICS = TEXT | {"labels": TOKENS[:, 0] % 2}
IMAGES = {"pixel_values": torch.randn(12, 3, 8, 8, generator=GENERATOR), "labels": TOPICS["labels"]}
SPEECH = {"input_features": torch.randn(12, 5, 20, generator=GENERATOR), "labels": TOKENS}

SIZES = {"hidden_size": 16, "intermediate_size": 16, "num_attention_heads": 2, "num_hidden_layers": 2}
IDS = {"vocab_size": 20, "pad_token_id": 0, "bos_token_id": 1, "eos_token_id": 2}
DECODER = SIZES | IDS | {"num_key_value_heads": 2, "initializer_range": 0.3, "use_cache": False}
WHISPER = IDS | {
    "d_model": 16, "encoder_layers": 1, "decoder_layers": 1, "encoder_attention_heads": 2, "num_mel_bins": 5,
    "decoder_attention_heads": 2, "encoder_ffn_dim": 16, "decoder_ffn_dim": 16, "decoder_start_token_id": 1,
    "max_source_positions": 10, "begin_suppress_tokens": None,
}  # fmt: skip
T5 = IDS | {
    "d_model": 16,
    "d_kv": 8,
    "d_ff": 16,
    "num_layers": 1,
    "num_heads": 2,
    "decoder_start_token_id": 0,
}
# Each family's class, the options of its configuration, and its data.
FAMILIES = {
    "llama": ("LlamaForCausalLM", DECODER | {"tie_word_embeddings": True}, TEXT),
    "bert": ("BertForSequenceClassification", SIZES | IDS | {"id2label": {0: "calm", 1: "urgent"}}, TOPICS),
    "t5": ("T5ForConditionalGeneration", T5, TEXT),
    "whisper": ("WhisperForConditionalGeneration", WHISPER, SPEECH),
    "vit": ("ViTForImageClassification", SIZES | {"image_size": 8, "patch_size": 4}, IMAGES),
    "neox": ("GPTNeoXForCausalLM", DECODER | {"tie_word_embeddings": True}, TEXT),
    "mixtral": ("MixtralForCausalLM", DECODER | {"num_local_experts": 3}, TEXT),
    "resnet": (
        "ResNetForImageClassification",
        {"embedding_size": 4, "hidden_sizes": [8], "depths": [1]},
        IMAGES,
    ),
}
CAUSAL = {"task_type": "CAUSAL_LM"}
LORA = partial(peft.LoraConfig, r=2, target_modules=["q_proj", "v_proj"], **CAUSAL)
ADAPTERS = {
    "lora": ("llama", LORA),
    "head": ("bert", partial(peft.LoraConfig, r=2, task_type="SEQ_CLS", modules_to_save=["pooler"])),
    "renamed": (
        "vit",
        partial(peft.LoraConfig, r=2, target_modules="all-linear", modules_to_save=["classifier"]),
    ),
    "dora": ("llama", partial(LORA, use_dora=True)),
    "experts": ("mixtral", partial(LORA, target_parameters=["experts.down_proj"])),
    "batch norm": ("resnet", partial(peft.LoraConfig, r=2, target_modules=["convolution"])),
    "ia3": ("t5", partial(peft.IA3Config, task_type="SEQ_2_SEQ_LM")),
    "vera": ("llama", partial(peft.VeraConfig, r=2, **CAUSAL)),
    "prompt": ("llama", partial(peft.PromptTuningConfig, num_virtual_tokens=2, **CAUSAL)),
    "encoded prompt": (
        "llama",
        partial(peft.PromptEncoderConfig, num_virtual_tokens=2, encoder_hidden_size=8, **CAUSAL),
    ),
}


class Job:
    """A tiny pretrained model on disk, and the folder of a run that tunes it."""

    def __init__(self, folder, family="llama"):
        name, options, self.batch = FAMILIES[family]
        self.model_class = getattr(hf, name)
        self.base = folder / "base"
        self.run = folder / "run"
        torch.manual_seed(0)
        self.model_class(self.model_class.config_class(**options)).save_pretrained(self.base)

    def load(self):
        return self.model_class.from_pretrained(self.base)

    def adapted(self, config=LORA):
        return peft.get_peft_model(self.load(), config())

    def data(self):
        samples = [{key: column[row] for key, column in self.batch.items()} for row in range(12)]
        return hpc_fl.from_torch(samples, samples[:4])

    def train(self, model=None, **changes):
        return train(self.run, model or self.load, lambda _: self.data(), parties=2, **changes).model

    def export(self, *options):
        arguments = ["export", str(self.run), "--format", "pretrained", *map(str, options)]
        return CliRunner().invoke(app, arguments, catch_exceptions=False).stdout.strip()

    def logits(self, model):
        with torch.no_grad():
            return model.eval()(**self.batch).logits

    def assert_loads(self, folder, model):
        if str(folder).endswith("adapter"):
            loaded = peft.PeftModel.from_pretrained(self.load(), folder)
        else:
            loaded, report = self.model_class.from_pretrained(folder, output_loading_info=True)
            assert not any(report.values())
        expected = self.logits(model)
        torch.testing.assert_close(self.logits(loaded), expected)
        untrained = self.logits(self.load())
        assert untrained.shape != expected.shape or not torch.allclose(untrained, expected.float(), atol=1e-5)
        return loaded

    def notices(self):
        events = read_jsonl(self.run / "events.jsonl")
        return [event["text"] for event in events if "from_pretrained" in event.get("text", "")]


@pytest.mark.parametrize("family", FAMILIES)
def test_the_run_folder_and_its_export_load_as_the_trained_model(family, tmp_path):
    job = Job(tmp_path, family)
    model = job.train()
    for folder in (job.run, job.export()):
        loaded = job.assert_loads(folder, model)
        assert loaded.config.id2label == model.config.id2label
    assert not job.notices()


@pytest.mark.parametrize("family", FAMILIES)
def test_the_weights_are_those_that_save_pretrained_writes(family, tmp_path):
    job = Job(tmp_path, family)
    model = job.train()
    model.save_pretrained(tmp_path / "theirs")
    theirs = load_file(tmp_path / "theirs" / "model.safetensors")
    for folder in (job.run, Path(job.export())):
        with safe_open(folder / "model.safetensors", "pt") as file:
            assert file.metadata() == {"format": "pt"}
        ours = load_file(folder / "model.safetensors")
        if theirs.keys() <= model.state_dict().keys() and ours.keys() != theirs.keys():
            model.load_state_dict(ours)  # Where the names are the same, the tied copies stay.
            ours = {key: ours[key] for key in theirs}
        torch.testing.assert_close(ours, theirs, rtol=0, atol=0)

    checkpoint = load_file(job.run / "checkpoints" / "round-00000002" / "model.safetensors")
    assert checkpoint.keys() == model.state_dict().keys()


@pytest.mark.parametrize("method", ADAPTERS)
def test_the_adapter_and_its_export_load_as_the_trained_model(method, tmp_path):
    family, config = ADAPTERS[method]
    job = Job(tmp_path, family)
    model = job.train(partial(job.adapted, config), checkpoint={"frozen": method != "vera"})
    for folder in (job.run / "adapter", job.export()):
        job.assert_loads(folder, model)
    assert not (job.run / "config.json").exists()

    ours = load_file(job.run / "adapter" / "adapter_model.safetensors")
    model.save_pretrained(job.run / "adapter")  # as programs for earlier releases do
    theirs = load_file(job.run / "adapter" / "adapter_model.safetensors")
    if family == "resnet":  # PEFT saves neither BatchNorm's statistics nor a frozen head.
        ours = {key: ours[key] for key in ours if ".normalization." not in key and ".classifier." not in key}
    assert ours.keys() == theirs.keys()


@pytest.mark.parametrize("adapted", [False, True])
@pytest.mark.parametrize(
    "changes",
    [
        pytest.param({"parallel": {"party_ranks": 2, "cuts": ["lm_head"]}}, marks=pytest.mark.slow),
        {"exchange": {"topology": "ring"}},
    ],
    ids=["split", "gossip"],
)
def test_each_end_and_each_checkpoint_of_a_resumed_run_loads(adapted, changes, tmp_path):
    job = Job(tmp_path)
    folder = job.run / "adapter" if adapted else job.run
    if adapted and "parallel" in changes:
        changes = {"parallel": {"party_ranks": 2, "cuts": ["base_model.model.model.layers.1"]}}
    run = partial(job.train, job.adapted if adapted else None, ranks=2, resume=True, **changes)
    earlier = run(rounds=1)
    job.assert_loads(folder, earlier)
    job.assert_loads(folder, run(rounds=2))
    job.assert_loads(job.export("--round", 1, "-o", tmp_path / "first"), earlier)

    for file in folder.glob("*config.json"):
        file.unlink()
    job.assert_loads(folder, run(rounds=2))  # No round is left.


def test_the_configuration_has_the_runs_dtype_and_generation_settings(tmp_path):
    def build():
        model = job.load()
        model.generation_config.max_new_tokens = 3
        return model

    job = Job(tmp_path)
    model = job.train(build, training={"dtype": "bfloat16"})
    loaded = hf.AutoModelForCausalLM.from_pretrained(job.run)
    assert loaded.dtype == torch.bfloat16
    assert loaded.generation_config.max_new_tokens == 3
    assert torch.equal(loaded.lm_head.weight, loaded.model.embed_tokens.weight)
    if hf.__version__ != "5.0.0":  # That version ties no weights that a file holds under both names.
        assert loaded.lm_head.weight is loaded.model.embed_tokens.weight
    torch.testing.assert_close(loaded.state_dict(), model.state_dict(), rtol=0, atol=0)


def test_a_base_weight_that_is_trained_beside_the_adapter_is_in_its_file(tmp_path):
    def build():
        model = job.adapted()
        model.get_base_model().model.norm.requires_grad_(True)
        return model

    job = Job(tmp_path)
    job.assert_loads(job.run / "adapter", job.train(build))


@pytest.mark.parametrize(
    ("name", "options", "head"),
    [
        ("DebertaV2ForSequenceClassification", {"task_type": "SEQ_CLS"}, "pooler"),
        ("BertForSequenceClassification", {}, "classifier"),
    ],
)
@pytest.mark.parametrize("frozen", [False, True])
def test_a_new_head_that_stays_frozen_is_in_the_adapters_file(name, options, head, frozen, tmp_path):
    job = Job(tmp_path, "bert")
    job.model_class = getattr(hf, name)
    config = job.model_class.config_class(**SIZES, **IDS, initializer_range=0.3)
    hf.AutoModel.from_config(config).save_pretrained(job.base)  # It has no head.
    lora = partial(peft.LoraConfig, r=2, **options)
    model = job.train(partial(job.adapted, lora), checkpoint={"frozen": frozen})
    for folder in (job.run / "adapter", job.export()):
        job.assert_loads(folder, model)

    ours = load_file(job.run / "adapter" / "adapter_model.safetensors")
    added = ours.keys() - peft.get_peft_model_state_dict(model).keys()
    assert {key.split(".")[2] for key in added} == {head}


def test_an_adapter_that_transformers_has_added_loads(tmp_path):
    def build():
        model = job.load()
        model.add_adapter(LORA())
        return model

    job = Job(tmp_path)
    job.assert_loads(job.run / "adapter", job.train(build))


def test_an_adapter_holds_the_embeddings_of_a_resized_vocabulary(tmp_path):
    def resized():
        model = job.load()
        model.resize_token_embeddings(24, mean_resizing=False)
        return model

    job = Job(tmp_path)
    model = job.train(lambda: peft.get_peft_model(resized(), LORA()))
    loaded = peft.PeftModel.from_pretrained(resized(), job.run / "adapter")
    torch.testing.assert_close(job.logits(loaded), job.logits(model))


def test_a_partys_own_model_is_exported(tmp_path):
    job = Job(tmp_path, "bert")
    model = job.train(training={"personal": ["classifier.*"]})
    job.assert_loads(job.run, model)
    heads = [
        job.model_class.from_pretrained(job.export("--party", party)).classifier.weight for party in "01"
    ]
    assert not torch.equal(*heads)
    torch.testing.assert_close(sum(heads) / 2, model.classifier.weight)


def test_a_compiled_model_loads_from_its_folder_its_export_and_its_adapter(tmp_path):
    with torch.compiler.set_stance("force_eager"):
        job = Job(tmp_path / "whole")
        model = job.train(lambda: torch.compile(job.load(), backend="eager"))
        job.assert_loads(job.run, model)
        job.assert_loads(job.export(), model)

        job = Job(tmp_path / "adapted")
        job.assert_loads(
            job.run / "adapter", job.train(lambda: torch.compile(job.adapted(), backend="eager"))
        )


def test_a_folder_without_frozen_weights_loses_its_configuration(tmp_path):
    def build():
        model = job.load()
        model.bert.requires_grad_(False)
        return model

    job = Job(tmp_path, "bert")
    model = job.train(build, rounds=1)
    job.assert_loads(job.run, model)
    job.assert_loads(job.export(), model)

    job.train(build, resume=True, checkpoint={"frozen": False})
    assert not (job.run / "config.json").exists()
    assert "leave out frozen weights" in job.notices()[0]
    with pytest.raises(CheckpointError, match="leave out frozen weights"):
        job.export()


def test_a_model_that_its_configuration_does_not_build_gets_none(tmp_path):
    def build():
        model = job.load()
        model.classifier = nn.Sequential(nn.Linear(16, 4), nn.Linear(4, 2))
        return model

    job = Job(tmp_path, "bert")
    job.train(build)
    assert not (job.run / "config.json").exists()
    assert "classifier.0.weight" in job.notices()[0]


def test_generation_settings_that_would_not_load_leave_the_state_dict(tmp_path):
    def build():
        model = job.load()
        model.generation_config.num_return_sequences = 3
        return model

    job = Job(tmp_path, "mixtral")
    model = job.train(build)
    assert not (job.run / "config.json").exists()
    assert "num_return_sequences" in job.notices()[0]
    model.load_state_dict(load_file(job.run / "model.safetensors"))


def test_a_quantised_model_that_transformers_cannot_save_gets_no_configuration(tmp_path):
    def build():
        model = job.load()
        model.hf_quantizer = SimpleNamespace(is_serializable=lambda: False)  # as quanto's answers
        return model

    job = Job(tmp_path)
    job.train(build)
    assert not (job.run / "config.json").exists()
    with pytest.raises(CheckpointError, match="cannot save this quantised model"):
        job.export()


@pytest.mark.parametrize("name", ["config.json", "adapter", "adapter/adapter_config.json"])
def test_a_file_of_the_users_in_the_way_is_refused(name, tmp_path):
    job = Job(tmp_path)
    (job.run / name).parent.mkdir(parents=True)
    (job.run / name).write_text('{"lr": 1}')
    before = contents(job.run)
    with pytest.raises(ConfigError, match=f"holds {name}"):
        job.train(None if name == "config.json" else job.adapted, ranks=2)
    assert contents(job.run) == before


@pytest.mark.parametrize("shard_size", ["1GB", "2KB"])
def test_neither_a_run_nor_an_export_replaces_or_hides_the_base_model(shard_size, tmp_path):
    job = Job(tmp_path)
    job.load().save_pretrained(other := tmp_path / "other", max_shard_size=shard_size)
    before = contents(other)
    job.train(job.adapted)
    with pytest.raises(ConfigError, match="no export has a record"):
        job.export("-o", other)
    job.run = other
    with pytest.raises(ConfigError, match=r"model\.safetensors"):
        job.train(job.adapted)
    assert contents(other) == before


def test_an_export_replaces_an_earlier_one_unless_that_is_its_base_or_was_changed(tmp_path):
    job = Job(tmp_path)
    model = job.train()
    tuned = Path(job.export("-o", tmp_path / "tuned"))
    (tuned / "tokenizer.json").write_text("{}")
    other = Job(tmp_path / "bert", "bert")
    classifier = other.train()
    other.assert_loads(other.export("-o", tuned), classifier)
    assert not (tuned / "generation_config.json").exists()
    job.assert_loads(job.export("-o", tuned), model)
    assert (tuned / "tokenizer.json").exists()

    before = contents(tuned)
    second = Job(tmp_path / "second")
    second.base = tuned
    second.train()
    with pytest.raises(ConfigError, match="the model that the run began with"):
        second.export("-o", tuned)
    assert contents(tuned) == before

    second.model_class.from_pretrained(second.run).save_pretrained(tuned)
    with pytest.raises(ConfigError, match=r"model\.safetensors"):
        job.export("-o", tuned)


def test_an_export_on_a_full_disk_leaves_the_earlier_one(tmp_path, monkeypatch):
    def full(path, _chunks):
        path.write_bytes(b"half")
        raise OSError(errno.ENOSPC, "No space left on device")

    job = Job(tmp_path)
    job.train()
    before = contents(tuned := Path(job.export("-o", tmp_path / "tuned")))
    monkeypatch.setattr("hpc_fl.checkpoint.pretrained.write_without_hash", full)
    with pytest.raises(CheckpointError, match="No space left"):
        job.export("-o", tuned)
    assert contents(tuned) == before


@pytest.mark.parametrize("has_checksum", [True, False], ids=["ended", "killed"])
def test_a_resume_updates_the_adapter_of_format_14(has_checksum, tmp_path):
    job = Job(tmp_path)
    job.train(job.adapted, rounds=1)
    (job.run / "hpc_fl-files.json").unlink()
    if has_checksum:
        weights = job.run / "adapter" / "adapter_model.safetensors"
        (job.run / "adapter.sha256").write_text(hashlib.sha256(weights.read_bytes()).hexdigest())
    job.assert_loads(job.run / "adapter", job.train(job.adapted, resume=True))
    assert not (job.run / "adapter.sha256").exists()


@pytest.mark.parametrize("adapted", [False, True])
def test_a_script_that_saves_its_result_into_the_run_folder_can_resume(adapted, tmp_path):
    job = Job(tmp_path)
    folder = job.run / "adapter" if adapted else job.run
    run = partial(job.train, job.adapted if adapted else None, resume=True)
    run(rounds=1).save_pretrained(folder)
    job.assert_loads(folder, run(rounds=2))


def test_a_resume_does_not_replace_another_model_of_the_users(tmp_path):
    job = Job(tmp_path)
    job.train(job.adapted, rounds=1).merge_and_unload().save_pretrained(job.run)
    before = contents(job.run)
    with pytest.raises(ConfigError, match="is not the model that the run has written"):
        job.train(job.adapted, resume=True)
    assert contents(job.run) == before

    (job.run / "model.safetensors").unlink()
    job.assert_loads(job.run / "adapter", job.train(job.adapted, resume=True))


def test_a_model_that_the_users_code_saves_during_the_run_stays(tmp_path):
    def evaluate(_model, _batches, _context):
        save_file({"mine": torch.ones(2)}, job.run / "model.safetensors")
        return {"loss": 1.0}

    job = Job(tmp_path)
    config = hpc_fl.make_config({"rounds": 1, "parties": 2, "partition": "shuffle", "telemetry": QUIET})
    hpc_fl.train(config, model=job.load, dataset=job.data(), run_dir=job.run, evaluate=evaluate)
    assert list(load_file(job.run / "model.safetensors")) == ["mine"]
    assert "your code has written" in (job.run / "events.jsonl").read_text()


def test_an_adapter_that_the_users_code_saves_during_the_run_stays(tmp_path):
    def evaluate(model, _batches, _context):
        if not (job.run / "adapter").exists():
            model.save_pretrained(job.run / "adapter")
            saved.append(weights_file.read_bytes())
        return {"loss": 1.0}

    job = Job(tmp_path)
    weights_file = job.run / "adapter" / "adapter_model.safetensors"
    saved = []
    config = hpc_fl.make_config({"rounds": 2, "parties": 2, "partition": "shuffle", "telemetry": QUIET})
    run = partial(hpc_fl.train, config, model=job.adapted, dataset=job.data(), run_dir=job.run)
    run(evaluate=evaluate)
    assert [weights_file.read_bytes()] == saved
    assert "your code has written" in job.notices()[0]
    run(evaluate=evaluate, resume=True)
    assert [weights_file.read_bytes()] == saved


def test_a_generation_configuration_of_the_users_outlasts_a_resume(tmp_path):
    job = Job(tmp_path)
    job.train(None, rounds=1)
    hf.GenerationConfig(max_new_tokens=3).save_pretrained(job.run)
    job.train(None, resume=True)
    assert hf.GenerationConfig.from_pretrained(job.run).max_new_tokens == 3


def test_a_configuration_of_the_users_outlasts_a_resume(tmp_path):
    job = Job(tmp_path, "bert")
    model = job.train(None, rounds=1)
    model.config.id2label = {0: "no", 1: "yes"}
    model.config.save_pretrained(job.run)
    job.train(None, resume=True)
    assert hf.AutoConfig.from_pretrained(job.run).id2label == {0: "no", 1: "yes"}
    assert "your code has written" in job.notices()[0]


def test_the_runs_own_configuration_does_not_outlast_a_failure(tmp_path, monkeypatch):
    job = Job(tmp_path)
    job.train(None, rounds=1)
    monkeypatch.setattr("hpc_fl.engine.saving.pretrained._configuration", lambda _: 1 / 0)
    job.train(None, resume=True)
    assert not (job.run / "config.json").exists()


def test_an_adapter_of_an_earlier_end_does_not_outlast_a_failure(tmp_path, monkeypatch):
    job = Job(tmp_path)
    job.train(job.adapted, rounds=1)
    monkeypatch.setattr(peft, "get_peft_model_state_dict", lambda *_, **__: 1 / 0)
    job.train(job.adapted, resume=True)
    assert not (job.run / "adapter" / "adapter_config.json").exists()
    assert job.notices()[0].startswith("warning: ")
    with pytest.raises(CheckpointError, match="ZeroDivisionError"):
        job.export()


def test_an_export_replaces_no_model_of_the_run_and_takes_no_8_bit_weights(tmp_path):
    job = Job(tmp_path)
    job.train()
    for options in (
        *(["-o", job.run / name] for name in ("", "checkpoints/round-00000002", "config.yaml")),
        ["--small"],
    ):
        with pytest.raises(ConfigError):
            job.export(*options)


@pytest.mark.slow
def test_another_model_imports_neither_library_and_has_no_such_export(tmp_path):
    program = """
import sys, hpc_fl
hpc_fl.train(hpc_fl.make_config({"rounds": 1, "parties": 2, "telemetry": {"report": False}}), run_dir="run")
assert not {"transformers", "peft"} & sys.modules.keys()
"""
    code, output = jobs.run([sys.executable, "-c", program], tmp_path, **{fork_server.VARIABLE: ""})
    assert code == 0, output
    done = CliRunner().invoke(app, ["export", str(tmp_path / "run"), "--format", "pretrained"])
    assert "holds no model of transformers or PEFT" in str(done.exception)
