"""Train a Keras 3 image classifier with DiLoCo. Each worker has its own share of the data.

    pip install 'paramserver[keras,jax,demo]'
    KERAS_BACKEND=jax paramserver launch --local-servers state -n 2 -- python examples/elastic_training/keras_cnn.py

KERAS_BACKEND=torch works too. The default data are scikit-learn's handwritten digits, upscaled from 8 x 8, which need
no download. `--data mnist.npz` trains on a file in the format of Keras's MNIST instead. Run the command again with
more `--rounds` to continue the run.
"""

import argparse
import os

import keras
import numpy as np
import numpy.typing as npt

import paramserver.keras

Split = tuple[npt.NDArray[np.float32], npt.NDArray[np.int64]]


def load(path: str | None) -> tuple[Split, Split]:
    """Return the training and the test images, with pixels from 0 to 1, and their labels."""
    if path is not None:
        with np.load(path) as file:
            x_train, x_test = (file[key].astype(np.float32)[..., None] / 255 for key in ("x_train", "x_test"))
            return (x_train, file["y_train"]), (x_test, file["y_test"])
    from sklearn.datasets import load_digits

    pixels, labels = load_digits(return_X_y=True)
    small = pixels.astype(np.float32).reshape(-1, 8, 8, 1) / 16
    images = keras.ops.convert_to_numpy(keras.ops.image.resize(small, (28, 28)))
    test = np.arange(len(labels)) % 5 == 0
    return (images[~test], labels[~test]), (images[test], labels[test])


def network() -> keras.Model:
    layers = [keras.Input((28, 28, 1))]
    for filters in (16, 32):
        layers += [
            keras.layers.Conv2D(filters, 3, use_bias=False),
            keras.layers.BatchNormalization(momentum=0.9),
            keras.layers.ReLU(),
            keras.layers.MaxPooling2D(),
        ]
    return keras.Sequential([*layers, keras.layers.Flatten(), keras.layers.Dense(10, activation="softmax")])


def select_device() -> None:
    """Compute on the GPU of this worker. By default, every worker would use GPU 0."""
    local_rank = int(os.environ.get("LOCAL_RANK", "0"))
    if keras.backend.backend() == "jax":
        import jax

        os.environ.setdefault("XLA_PYTHON_CLIENT_PREALLOCATE", "false")  # JAX would reserve most of the memory.
        jax.config.update("jax_default_device", jax.local_devices()[local_rank % jax.local_device_count()])
    elif keras.backend.backend() == "torch":
        import torch

        if torch.cuda.is_available():
            torch.cuda.set_device(local_rank % torch.cuda.device_count())


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--data", metavar="FILE", help="an .npz file with x_train, y_train, x_test and y_test")
    parser.add_argument("--name", default="keras-cnn", help="the name of the run")
    parser.add_argument("--rounds", type=int, default=15, help="stop when the run has completed this many rounds")
    options = parser.parse_args()
    select_device()
    rank, workers = int(os.environ.get("RANK", "0")), int(os.environ.get("WORLD_SIZE", "1"))

    (images, labels), test = load(options.data)
    images, labels = images[rank::workers], labels[rank::workers]
    model = network()
    model.compile(keras.optimizers.Adam(1e-3), "sparse_categorical_crossentropy", metrics=["accuracy"])
    diloco = paramserver.keras.DiLoCo(
        name=options.name,
        sync_every=20,
        rounds=options.rounds,
        # Plain averaging is enough for a short run. Omit `outer` for the Nesterov momentum of DiLoCo.
        outer=paramserver.sgd(1.0),
        # Each share of the data is on one worker only, so every round waits for all of them.
        min_workers=workers,
    )
    model.fit(images, labels, batch_size=32, epochs=1_000_000, callbacks=[diloco], verbose=0)  # `rounds` stops it
    _, accuracy = model.evaluate(*test, verbose=0)
    print(f"worker {rank}: {len(labels)} images, {diloco.round} rounds, test accuracy {accuracy:.3f}")


if __name__ == "__main__":
    main()
