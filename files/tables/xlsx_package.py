"""Find the parts of an Excel workbook in its ZIP archive.

Parts refer to each other through relationships, and may have any name. As in Excel, the case of a name, its
percent-encoding and the direction of its slashes do not matter.
"""

from __future__ import annotations

import contextlib
import posixpath
import zipfile
from typing import IO, Any, BinaryIO, Final, NamedTuple
from urllib.parse import unquote

from openpyxl.xml import functions as xml_functions

from raylite.files.tables.options import quote_for_message
from raylite.protocol import limits
from raylite.protocol.errors import LimitExceeded

MAX_XML_ELEMENT_BYTES: Final = 8 << 20
"""The maximum size of an XML element that is parsed in memory: a row, a string, or the list of sheets.

A cell has 32,767 characters at most.
"""
_MANIFEST: Final = "/[Content_Types].xml"


class Relationship(NamedTuple):
    """A link to the part with the absolute name `target`. `kind` is the last word of its type, such as "styles"."""

    kind: str
    target: str


class Package:
    """The ZIP archive of a workbook. `name` is the file's name in messages.

    A malformed archive raises `ValueError`, or an error of `zipfile` or of the XML parser.
    """

    def __init__(self, file: BinaryIO, name: str) -> None:
        self._archive = zipfile.ZipFile(file)
        self._file_name = name
        self._entries: dict[str, dict[str, zipfile.ZipInfo]] = {}
        for entry in self._archive.infolist():
            self._entries.setdefault(_lookup_key(_entry_name(entry)), {})[entry.filename] = entry
        # A workbook that was unpacked and packed again often has all its parts in one folder.
        manifest = _lookup_key(_MANIFEST)
        roots = [key.removesuffix(manifest) for key in self._entries if key.endswith(manifest)]
        self._root = roots[0] if len(roots) == 1 else ""
        listed = self.parse(_MANIFEST).findall("{*}Override") if _MANIFEST in self else []
        self._content_types = {one.get("PartName", ""): one.get("ContentType", "") for one in listed}

    def __contains__(self, part: str) -> bool:
        return self._root + _lookup_key(part) in self._entries

    def relationships(self, part: str) -> dict[str, Relationship]:
        """Return a part's links to other parts, by their ids. The part "/" is the package itself."""
        folder, name = posixpath.split(part.replace("\\", "/"))
        if (listing := posixpath.join(folder, "_rels", f"{name}.rels")) not in self:
            return {}
        links = {}
        for link in self.parse(listing).findall("{*}Relationship"):
            written = link.get("Target", "").replace("\\", "/")
            target = posixpath.join(folder, written)
            if target not in self and written in self:  # some programs omit the slash of an absolute name
                target = f"/{written}"
            links[link.get("Id", "")] = Relationship(link.get("Type", "").rpartition("/")[2], target)
        return links

    def find(self, source: str, kind: str, content_type: str, usual: str) -> str | None:
        """Return the name of the part that `source` links to as `kind`, or None if there is none.

        Without such a link, take the part whose content type ends with `content_type`, or else the name `usual`.
        """
        linked = [one.target for one in self.relationships(source).values() if one.kind == kind]
        listed = [part for part, found in self._content_types.items() if found.endswith(content_type)]
        # A part that the manifest lists must exist, so opening it reports that the archive is damaged.
        return next((one for one in (*linked, *listed, usual) if one in self), listed[0] if listed else None)

    def parse(self, part: str) -> Any:
        """Read a small XML part, and return its root element."""
        file, _ = self.open(part, MAX_XML_ELEMENT_BYTES)
        with file:
            parse: Any = xml_functions.fromstring  # it expands no entities
            return parse(file.read())

    def open(self, part: str, limit_bytes: int) -> tuple[IO[bytes], int]:
        """Open a part, and return it with its uncompressed size. Raise `LimitExceeded` if it is too large.

        The declared size can be trusted, because `zipfile` reads no more than that.
        """
        name = part.lstrip("/")
        if part not in self:
            raise ValueError(f"its part {name} is missing")
        entry, *others = self._entries[self._root + _lookup_key(part)].values()
        if any(one.CRC != entry.CRC for one in others):
            raise ValueError(f"it has several different parts named {name}")
        limit_bytes = min(
            limit_bytes, max(MAX_XML_ELEMENT_BYTES, limits.MAX_EXCEL_COMPRESSION_RATIO * entry.compress_size)
        )
        if entry.file_size > limit_bytes:
            what = f"the uncompressed size of {quote_for_message(name)} in {self._file_name}"
            raise LimitExceeded(what, entry.file_size, limit_bytes, "bytes", "Save the sheet as CSV.")
        return self._archive.open(entry), entry.file_size


def _lookup_key(name: str) -> str:
    return posixpath.normpath("/" + unquote(name).replace("\\", "/").lstrip("/")).lower()


def _entry_name(entry: zipfile.ZipInfo) -> str:
    """Return an entry's name. Some programs write UTF-8 without marking it, which `zipfile` reads as CP437."""
    with contextlib.suppress(UnicodeError):
        return entry.filename.encode("cp437").decode()
    return entry.filename
