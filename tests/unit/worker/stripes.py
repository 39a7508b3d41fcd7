"""A tiny data set of 4 x 4 images, in which an image of class k has a bright row k."""

import numpy as np

ZOO = ["ant", "bee", "cow"]


def stripes(names=ZOO, each=10):
    """Return the pixels and labels of `each` images per class. A name of None leaves that class out."""
    rows = [(n, row) for n in range(each) for row, name in enumerate(names) if name is not None]
    pixels = np.array([[[255 - n if at == row else n] * 4 for at in range(4)] for n, row in rows], np.uint8)
    return pixels, [names[row] for _, row in rows]


def write_csv(path, pixels, labels=None):
    lines = [[f"pixel{n}" for n in range(pixels[0].size)], *(list(map(str, image.ravel())) for image in pixels)]
    if labels is not None:
        lines = [[*line, str(label)] for line, label in zip(lines, ["label", *labels], strict=True)]
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text("".join(",".join(line) + "\n" for line in lines))
    return path
