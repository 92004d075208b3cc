"""Build HTML and SVG as element trees, so that text and attribute values are always escaped."""

from xml.etree.ElementTree import Element, tostring

from jobs.runtime.json_conversion import escape_unprintable


def element(tag: str, classes: str = "", /, *children: Element | str | None, **attributes: object) -> Element:
    """Create an element. None among the children is skipped, and ``_`` in an attribute's name becomes ``-``."""
    node = Element(tag, {"class": classes} if classes else {})
    for name, value in attributes.items():
        node.set(name.replace("_", "-"), escape_unprintable(str(value)))
    for child in children:
        if isinstance(child, Element):
            node.append(child)
        elif child is not None and len(node):
            node[-1].tail = (node[-1].tail or "") + escape_unprintable(child)
        elif child is not None:
            node.text = (node.text or "") + escape_unprintable(child)
    return node


def to_html(node: Element) -> str:
    """Serialise an element as HTML."""
    return tostring(node, encoding="unicode", method="html")
