"""The versions of the libraries whose upgrade can change a batch or its gradient."""

import sys

_NAMES = (
    "PIL accelerate albumentations bitsandbytes cupy cv2 datasets diffusers flash_attn flax jax "
    "kornia librosa liger_kernel mlx.core numpy pandas peft scipy sentence_transformers "
    "sentencepiece sklearn timm tokenizers torch torch_geometric torchao torchaudio torchvision "
    "transformers triton trl unsloth xformers"
).split()


def versions() -> dict[str, str]:
    """Returns the versions of Python, and of those libraries that the program has imported."""
    found = {"python": "{}.{}".format(*sys.version_info)}
    for name in _NAMES:
        version = getattr(sys.modules.get(name), "__version__", None)
        if isinstance(version, str):
            found[name] = version
    return found
