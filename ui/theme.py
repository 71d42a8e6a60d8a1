"""The style sheet of the web UI. Text has a contrast of at least 4.5:1 in the light and the dark scheme."""

from __future__ import annotations

from typing import Final

CHART_COLORS: Final = ("#3b7dd8", "#d9730d", "#1f9d78", "#a862d6", "#d6517d", "#8a8f1f", "#2597b5", "#8b7d72")
CHART_GRAY_COLOR: Final = "#8884"
STYLE_SHEET: Final = """
body {
  --muted: #565f6b; --line: #d9dde3; --surface: #fff; --shade: #f5f7fa; --selected: #e1ecfa;
  --warning-text: #6b4200; --warning-surface: #fff3d6;
}
body.body--dark {
  --muted: #aab3bf; --line: #39404a; --surface: #121212; --shade: #1c2026; --selected: #1d3350;
  --warning-text: #ffd98a; --warning-surface: #3a2c0a;
  --q-primary: #8dbdf7 !important; --q-negative: #ff9c9c !important;
}
/* A filled element has white text, so it keeps its dark colour in both schemes. */
body, .bg-primary, .q-header { --q-primary: #1a5599 !important; --q-negative: #b3141f !important }
.bg-negative { --q-negative: #b3141f }

.muted, .q-field:not(.q-field--highlighted) .q-field__label { color: var(--muted) }
::placeholder { color: var(--muted); opacity: 1 }
.q-page a { color: var(--q-primary); text-decoration: underline }
.notice-warning { color: var(--warning-text); background: var(--warning-surface) }
.card { border: 1px solid var(--line); border-radius: 8px; padding: 10px 14px; min-width: 0 }
.code { font-family: monospace; background: var(--shade); border-radius: 6px; padding: 8px; overflow-wrap: anywhere }
.q-btn .on-left { margin-right: 6px }
.nicegui-echart text { fill: var(--muted); stroke: var(--surface); stroke-width: 4px; paint-order: stroke }

.q-drawer { background: var(--shade) }
.table-link { display: flex; gap: 8px; padding: 6px 8px; border-radius: 6px; color: inherit; text-decoration: none }
.table-link:hover, .table-link[aria-current] { background: var(--selected); opacity: 1 }
.table-link[aria-current] { font-weight: 500 }
.table-link.commit {
  width: 100%; flex-wrap: wrap; row-gap: 0; padding-block: 3px; text-align: left; cursor: pointer;
  font-variant-numeric: tabular-nums;
}
@media (max-width: 639px) {
  .q-page .q-space { display: none }
  .q-page .q-btn--dense { font-size: 13px; padding-inline: 2px }
  .q-header .q-tabs { width: 100vw; max-width: none; margin-inline: -12px }
  .q-header .q-tab { padding: 0 2px; min-height: 40px; flex: 1 1 auto }
  .q-header .q-tab__content { min-width: 0 }
  .q-header .q-tab__label { font-size: 12px }
}

.nicegui-aggrid { position: relative }
.nicegui-aggrid { --ag-background-color: var(--surface); --ag-header-background-color: var(--shade) }
.nicegui-aggrid .ag-root-wrapper { position: absolute; inset: 0 }
.ag-cell.cell-null, .ag-cell.cell-blob { color: var(--muted); font-style: italic }
.ag-cell.cell-number { text-align: right; font-variant-numeric: tabular-nums }
.ag-cell.cell-text { white-space: pre }
.ag-cell:is(.cell-edited, .cell-warning) { color: var(--warning-text); background: var(--warning-surface) }
.nicegui-aggrid .ag-tooltip {
  white-space: pre-wrap; overflow-wrap: anywhere; max-width: min(40rem, 90vw); max-height: 50vh; overflow: hidden;
}
.ag-cell.cell-wrapped { line-height: 20px; padding-block: 4px; word-break: normal; overflow-wrap: anywhere }
.ag-cell.cell-wrapped .ag-cell-value { max-height: 110px; overflow-y: auto }
.ag-cell.cell-wrapped.cell-whole .ag-cell-value { max-height: none }
.ag-cell a.reference { padding: 4px 6px; text-decoration: none; font-size: 16px; vertical-align: middle }
.column-header .ag-header-cell-text { white-space: pre; font-size: 11px; font-weight: 400; color: var(--muted) }
.column-header .ag-header-cell-text::first-line { font-size: 14px; font-weight: 500; color: var(--ag-text-color) }

.nicegui-codemirror { border: 1px solid var(--line); border-radius: 8px; padding: 3px }
.nicegui-codemirror .cm-editor { visibility: hidden } /* until it has the text that the browser kept */
.nicegui-codemirror :is(.cm-editor, .cm-gutters) { background: var(--surface) !important }
.nicegui-codemirror :is(.cm-activeLine, .cm-activeLineGutter) { background: none !important }
.nicegui-codemirror .cm-completionIcon { display: none !important }
.nicegui-codemirror .cm-gutterElement { color: var(--muted) !important }
"""
