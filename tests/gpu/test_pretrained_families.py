"""Tiny models of transformers, loaded with the defaults of `from_pretrained`, train split as whole."""

from functools import partial

import numpy as np
import pytest
import torch
import transformers as hf
from laws.batch_runs import QUIET, weights

import hpc_fl

pytestmark = pytest.mark.gpus(2)

SAMPLES = 7  # The last batch is short.
GENERATOR = torch.Generator().manual_seed(0)
TOKENS = torch.randint(3, 19, (SAMPLES, 6), generator=GENERATOR)
PIXELS = torch.randn(SAMPLES, 3, 8, 8, generator=GENERATOR)
SOUND = torch.randn(SAMPLES, 100, generator=GENERATOR)
CLASSES = TOKENS[:, 0] % 2
IMAGE_TOKEN = 19
CAPTIONS = torch.cat([torch.full((SAMPLES, 4), IMAGE_TOKEN), TOKENS], 1)

TEXT = {"input_ids": TOKENS, "attention_mask": torch.ones_like(TOKENS), "labels": TOKENS}
LABELLED_TEXT = TEXT | {"labels": CLASSES}
IMAGES = {"pixel_values": PIXELS, "labels": CLASSES}

SIZES = {"hidden_size": 16, "intermediate_size": 16, "num_attention_heads": 2, "num_hidden_layers": 2}
TOKEN_IDS = {"vocab_size": 20, "pad_token_id": 0, "bos_token_id": 1, "eos_token_id": 2}
DECODER = SIZES | TOKEN_IDS | {"num_key_value_heads": 2, "max_position_embeddings": 16}
VISION = SIZES | {"image_size": 8, "patch_size": 4}
# A traced split draws other dropout masks, so the families that it takes have none.
ENCODER = SIZES | TOKEN_IDS | {"hidden_dropout_prob": 0.0, "attention_probs_dropout_prob": 0.0}
TWO_STACKS = TOKEN_IDS | {
    "d_model": 16, "encoder_layers": 2, "decoder_layers": 2, "encoder_attention_heads": 2,
    "decoder_attention_heads": 2, "encoder_ffn_dim": 16, "decoder_ffn_dim": 16, "decoder_start_token_id": 1,
    "dropout": 0.0,
}  # fmt: skip
EXPERTS = {"num_experts_per_tok": 2, "num_local_experts": 3}
DYNAMIC_ROPE = {"rope_type": "dynamic", "factor": 2.0, "rope_theta": 1e4}

# Each family's class, the options of its configuration, and its data.
# fmt: off
FAMILIES = {
    "gpt2": ("GPT2LMHeadModel", TOKEN_IDS | {"n_embd": 16, "n_layer": 2, "n_head": 2}, TEXT),
    "llama": ("LlamaForCausalLM", DECODER, TEXT),
    "llama with dynamic rope": (
        "LlamaForCausalLM", DECODER | {"max_position_embeddings": 8, "rope_parameters": DYNAMIC_ROPE}, TEXT,
    ),
    "qwen3": ("Qwen3ForCausalLM", DECODER | {"head_dim": 8, "tie_word_embeddings": True}, TEXT),
    "gemma3": ("Gemma3ForCausalLM", DECODER | {"head_dim": 8, "sliding_window": 4}, TEXT),
    "phi3": ("Phi3ForCausalLM", DECODER, TEXT),
    "mixtral": ("MixtralForCausalLM", DECODER | EXPERTS, TEXT),
    "opt": ("OPTForCausalLM", SIZES | TOKEN_IDS | {"ffn_dim": 16, "max_position_embeddings": 16}, TEXT),
    "bloom": ("BloomForCausalLM", TOKEN_IDS | {"hidden_size": 16, "n_layer": 2, "n_head": 2}, TEXT),
    "mamba": ("MambaForCausalLM", TOKEN_IDS | {"hidden_size": 8, "num_hidden_layers": 1}, TEXT),
    "t5": (
        "T5ForConditionalGeneration",
        TOKEN_IDS | {"d_model": 16, "d_kv": 8, "d_ff": 16, "num_layers": 2, "num_heads": 2,
                     "decoder_start_token_id": 0},
        TEXT,
    ),
    "bart": ("BartForConditionalGeneration", TWO_STACKS | {"max_position_embeddings": 16}, TEXT),
    "whisper": (
        "WhisperForConditionalGeneration",
        TWO_STACKS | {"num_mel_bins": 5, "max_source_positions": 10, "begin_suppress_tokens": None},
        {"input_features": SOUND.view(SAMPLES, 5, 20), "labels": TOKENS},
    ),
    "bert": ("BertForMaskedLM", ENCODER, TEXT),
    "albert": (
        "AlbertForSequenceClassification",
        ENCODER | {"embedding_size": 8, "classifier_dropout_prob": 0.0},
        LABELLED_TEXT,
    ),
    "deberta": (
        "DebertaV2ForSequenceClassification",
        SIZES | TOKEN_IDS | {"pooler_hidden_size": 16, "relative_attention": True},
        LABELLED_TEXT,
    ),
    "vit": ("ViTForImageClassification", VISION, IMAGES),
    "swin": (
        "SwinForImageClassification",
        {"image_size": 8, "patch_size": 2, "embed_dim": 8, "depths": [1, 1], "num_heads": [1, 2],
         "window_size": 2, "drop_path_rate": 0.0},
        IMAGES,
    ),
    "wav2vec2": (
        "Wav2Vec2ForSequenceClassification",
        SIZES | {"conv_dim": (4,), "conv_stride": (5,), "conv_kernel": (10,), "num_conv_pos_embeddings": 4,
                 "num_conv_pos_embedding_groups": 2, "classifier_proj_size": 8},
        {"input_values": SOUND, "labels": CLASSES},
    ),
    "clip": (
        "CLIPModel",
        {"text_config": SIZES | TOKEN_IDS, "vision_config": VISION, "projection_dim": 8},
        {"input_ids": TOKENS, "pixel_values": PIXELS, "return_loss": True},
    ),
    "llava": (
        "LlavaForConditionalGeneration",
        {"text_config": DECODER | {"model_type": "llama"}, "image_token_index": IMAGE_TOKEN,
         "vision_config": VISION | {"model_type": "clip_vision_model"}, "image_seq_length": 4},
        {"input_ids": CAPTIONS, "pixel_values": PIXELS, "labels": CAPTIONS},
    ),
}
# fmt: on


@pytest.fixture(autouse=True)
def _default_kernels(monkeypatch):
    """Leave the Hub's kernels turned on, as users do, but let no download find one."""

    def download(_repository):
        raise FileNotFoundError

    monkeypatch.delenv("USE_HUB_KERNELS")
    monkeypatch.setattr("kernels.LayerRepository.load", download)


@pytest.fixture(autouse=True)
def _integer_histograms(monkeypatch):
    """Count integers for the experts as CUDA does. The CPU kernel behind the stand-in takes only floats."""
    histc = torch.histc
    monkeypatch.setattr(torch, "histc", lambda values, **options: histc(values.float(), **options).to(values))


def saved(family, folder):
    """Save the family's model, and return the function that loads it."""
    name, options, _ = FAMILIES[family]
    model_class = getattr(hf, name)
    torch.manual_seed(0)
    model_class(model_class.config_class(**options)).save_pretrained(folder / "model")
    return partial(model_class.from_pretrained, folder / "model")


def whole_and_split(folder, model, columns, parallel=None, **functions):
    """Train the model whole and in two stages, and check that the second GPU has done some of the work."""

    def collate(rows):
        return {name: value[rows] if torch.is_tensor(value) else value for name, value in columns.items()}

    rows = list(range(SAMPLES))
    training = {"epochs": 1, "batch_size": 4, "optimizer": {"name": "SGD", "lr": 0.1}}
    results = []
    for name, section in {"whole": {}, "split": {"stages": 2} | (parallel or {})}.items():
        settings = {"rounds": 1, "device": "cuda", "training": training, "parallel": section}
        config = hpc_fl.make_config(settings | {"telemetry": QUIET})
        dataset = hpc_fl.from_torch({"site": rows}, rows, collate_fn=collate)
        np.random.seed(0)  # noqa: NPY002 - Wav2Vec2 masks its inputs with NumPy's global generator
        torch.cuda.reset_peak_memory_stats(1)
        before = torch.cuda.memory_allocated(1)
        results.append(hpc_fl.train(config, model=model, dataset=dataset, run_dir=folder / name, **functions))
    assert torch.cuda.max_memory_allocated(1) > before
    return results


@pytest.mark.parametrize(
    "family", [name if name == "gpt2" else pytest.param(name, marks=pytest.mark.slow) for name in FAMILIES]
)
def test_a_family_trains_to_the_same_weights_whole_and_split(family, tmp_path):
    load = saved(family, tmp_path)
    whole, split = whole_and_split(tmp_path, load, FAMILIES[family][2])
    initial = torch.nn.utils.parameters_to_vector(load().parameters())
    assert (weights(whole) - initial).abs().max() > 1e-3
    torch.testing.assert_close(weights(split), weights(whole))
    assert split.loss == pytest.approx(whole.loss, rel=1e-5)
    loaded = type(split.model).from_pretrained(split.run_dir)
    torch.testing.assert_close(loaded.state_dict(), split.model.state_dict(), rtol=0, atol=0)


@pytest.mark.slow
@pytest.mark.parametrize("reentrant", [False, True])
def test_checkpointed_lora_with_dropout_trains_as_whole(reentrant, tmp_path):
    from peft import LoraConfig, PeftModel, get_peft_model

    load = saved("llama", tmp_path)

    def model():
        base = load()
        base.activation_checkpointing_enable({"use_reentrant": reentrant})
        adapter = LoraConfig(r=2, target_modules="all-linear", lora_dropout=0.5, init_lora_weights=False)
        return get_peft_model(base, adapter)

    whole, split = whole_and_split(
        tmp_path, model, TEXT, {"trace": False, "cuts": ["base_model.model.model.layers.1"]}
    )
    torch.testing.assert_close(weights(split), weights(whole))
    loaded = PeftModel.from_pretrained(load(), split.run_dir / "adapter", torch_device="cpu")
    torch.testing.assert_close(loaded.state_dict(), split.model.state_dict(), rtol=0, atol=0)


@pytest.mark.slow
def test_a_cache_that_is_filled_on_the_first_gpu_reaches_all_layers(tmp_path):
    from peft import PrefixTuningConfig, get_peft_model

    load = saved("llama", tmp_path)
    prefix = PrefixTuningConfig(task_type="CAUSAL_LM", num_virtual_tokens=3)
    parallel = {"trace": False, "cuts": ["base_model.model.layers.1"]}
    whole, split = whole_and_split(tmp_path, lambda: get_peft_model(load(), prefix), TEXT, parallel)
    torch.testing.assert_close(weights(split), weights(whole))


@pytest.mark.slow
def test_a_cache_that_the_layers_fill_keeps_the_mode_out_of_them(tmp_path):
    modes = set()

    def evaluate(model, batches, _context):
        count = torch.overrides._get_current_function_mode_stack
        model.model.layers[1].mlp.register_forward_hook(lambda *_: modes.add(len(count())))
        model.generate(next(iter(batches))["input_ids"], max_new_tokens=3, min_new_tokens=3)
        return {"loss": 1.0}

    whole_and_split(tmp_path, saved("llama", tmp_path), TEXT, {"cuts": ["model.layers.1"]}, evaluate=evaluate)
    assert modes == {0}


@pytest.mark.slow
@pytest.mark.parametrize("family", ["llama", "t5"])
def test_an_evaluation_may_generate(family, tmp_path):
    texts = []

    def evaluate(model, batches, context):
        inputs = next(iter(batches))["input_ids"]
        for search in ({"num_beams": 2}, {"do_sample": True}):
            generated = model.generate(inputs, max_new_tokens=3, min_new_tokens=3, **search)
            assert generated.device == context.device == torch.device("cuda:0")
            texts.append(generated.tolist())
        return {"loss": model(input_ids=inputs, labels=inputs).loss}

    _, split = whole_and_split(tmp_path, saved(family, tmp_path), TEXT, evaluate=evaluate)
    assert texts[: len(texts) // 2] == texts[len(texts) // 2 :]
    assert not any(
        hasattr(layer, "_hf_hook") or hasattr(layer, "hf_device_map") for layer in split.model.modules()
    )
