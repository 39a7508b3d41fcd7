"""Writes the report of a chaos run as one self-contained HTML file.

`write` saves the file, `page` builds its HTML, `pictures` draws its charts, and `look` chooses labels and colours.
`comparison` and `comparison_pictures` do the same for several runs. Only the charts need matplotlib.
"""
