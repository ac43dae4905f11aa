"""An mdBook preprocessor for relative links that leave `docs`, whose targets the built book does not contain.

If SKALD_SOURCE is the URL of the repository, they point there, at SKALD_REVISION. Otherwise they become text that names the file.
"""

import json
import os
import posixpath
import re
import sys

UPWARD_LINK = re.compile(r"\[([^\[\]]+)\]\((\.\./[^)]+)\)")


def rewrite_chapters(items):
    for item in items:
        if "Chapter" not in item:
            continue
        chapter = item["Chapter"]
        directory = posixpath.dirname(chapter["source_path"])
        chapter["content"] = UPWARD_LINK.sub(lambda link: rewrite_link(link, directory), chapter["content"])
        rewrite_chapters(chapter["sub_items"])


def rewrite_link(link, directory):
    text = link[1]
    target = posixpath.normpath(posixpath.join("docs", directory, link[2]))
    if target.startswith("docs/"):
        return link[0]

    if source := os.environ.get("SKALD_SOURCE"):
        revision = os.environ.get("SKALD_REVISION", "HEAD")
        return f"[{text}]({source}/blob/{revision}/{target})"

    path = target.partition("#")[0]
    if path.endswith(text.strip("`")):
        return f"`{path}`"
    return f"{text} (`{path}`)"


# mdBook first calls `supports RENDERER`, and takes exit status 0 as yes.
if __name__ == "__main__" and len(sys.argv) == 1:
    _context, book = json.load(sys.stdin)
    rewrite_chapters(book["items"])
    json.dump(book, sys.stdout)
