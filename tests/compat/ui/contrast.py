"""Measures the contrast of the text that a browser has rendered, as WCAG 2 defines it."""

from playwright.sync_api import Page

MIN_CONTRAST = 4.5
# A canvas parses every CSS colour syntax, and blends translucent layers. WCAG exempts disabled controls.
_MEASURE = """async () => {
  const finite = document.getAnimations().filter((one) => one.effect.getTiming().iterations !== Infinity);
  finite.forEach((one) => one.finish());
  const canvas = new OffscreenCanvas(1, 1).getContext("2d", {willReadFrequently: true});
  const paint = (color, alpha = 1) => {
    Object.assign(canvas, {fillStyle: color, globalAlpha: alpha}).fillRect(0, 0, 1, 1);
    const [r, g, b] = [...canvas.getImageData(0, 0, 1, 1).data].map((byte) => byte / 255)
      .map((c) => c <= 0.04045 ? c / 12.92 : ((c + 0.055) / 1.055) ** 2.4);
    return 0.2126 * r + 0.7152 * g + 0.0722 * b + 0.05;
  };
  const found = [];
  for (const element of document.body.querySelectorAll("*")) {
    const own = [...element.childNodes].filter((node) => node.nodeType === Node.TEXT_NODE);
    const text = element.matches("input[type=text]") ? element.value : own.map((node) => node.data).join("").trim();
    const isVisible = element.checkVisibility({visibilityProperty: true, opacityProperty: true});
    if (!text || !isVisible || element.closest(".disabled, [aria-disabled=true]")) continue;
    const styles = [];
    for (let one = element; one; one = one.parentElement) styles.unshift(getComputedStyle(one));
    let back = paint("white");
    for (const style of styles) back = paint(style.backgroundColor);
    const opacity = styles.reduce((product, style) => product * style.opacity, styles.at(-1).fillOpacity);
    const front = paint(styles.at(-1)[element instanceof SVGElement ? "fill" : "color"], opacity);
    found.push([text, Math.max(front / back, back / front)]);
  }
  return found;
}"""


def faint_texts(page: Page) -> dict[str, float]:
    """Return the contrast of each visible text that is below `MIN_CONTRAST`."""
    measured = page.evaluate(_MEASURE)
    assert measured, "the page has no text"
    return {text: round(ratio, 2) for text, ratio in measured if ratio < MIN_CONTRAST}
