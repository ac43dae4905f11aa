/** Displays text from a log with its colors, indentation and line breaks. Use it wherever such text is shown. */

import type { CSSProperties, ComponentChildren } from 'preact'
import { type Rgb, type Span, type Style, interpret, joinSpans } from './terminal'

interface LogTextProps {
  text: string
  /** A global regular expression whose matches are marked. */
  highlight?: RegExp
  /** Omits the lines that carriage returns overwrite, most frames of a stack trace, and the middle of a text with many lines. */
  compact?: boolean
}

/** The lines that a compact text keeps. A traceback names its cause at the start or at the end. */
const HEAD_LINES = 14
const TAIL_LINES = 6
const KEPT_FRAME_LINES = 3
/** An indented line, which may have the prefix of a rank. */
const INDENTED = /^(\S{1,40}:)?( {2}| ?\t)/

export function LogText({ text, highlight, compact }: LogTextProps) {
  // An overwritten line stays if it is what the search found.
  const lines = interpret(text).filter(
    ({ spans, isOverwritten }) =>
      !(compact && isOverwritten) || (highlight && joinSpans(spans).search(highlight) >= 0),
  )
  if (compact) foldFrames(lines, highlight)
  const omitted = lines.length - HEAD_LINES - TAIL_LINES
  if (compact && omitted > 1) fold(lines, HEAD_LINES, omitted, highlight)
  return <span class="log-text">{lines.map(({ spans }, i) => [i > 0 && '\n', renderLine(spans, highlight)])}</span>
}

type Line = ReturnType<typeof interpret>[number]

function omission(count: number): Line {
  return { spans: [{ text: `… ${count} more lines`, style: { dim: true, italic: true } }], isOverwritten: false }
}

/** Omits `count` lines, apart from the first that `highlight` matches. */
function fold(lines: Line[], from: number, count: number, highlight: RegExp | undefined) {
  const folded = lines.slice(from, from + count)
  const found = folded.findIndex(({ spans }) => highlight && joinSpans(spans).search(highlight) >= 0)
  const parts = found < 0 ? [folded] : [folded.slice(0, found), [folded[found]], folded.slice(found + 1)]
  lines.splice(from, count, ...parts.flatMap((part) => (part.length > 1 ? [omission(part.length)] : part)))
}

/** Keeps the innermost frames of each stack, and the first that `highlight` matches. Python prints the innermost last. */
function foldFrames(lines: Line[], highlight: RegExp | undefined) {
  const texts = lines.map(({ spans }) => joinSpans(spans))
  for (let end = lines.length; end > KEPT_FRAME_LINES; end--) {
    let start = end
    while (start > 1 && INDENTED.test(texts[start - 1])) start--
    const stack = texts.slice(start, end)
    const isPython = stack.some((text) => text.includes('File "'))
    if (stack.length > KEPT_FRAME_LINES + 2 && (isPython || stack.some((text) => /\sat /.test(text)))) {
      const from = isPython ? start : start + KEPT_FRAME_LINES
      fold(lines, from, stack.length - KEPT_FRAME_LINES, highlight)
    }
    end = start
  }
}

/** Renders the spans of one line. A match of `highlight` may extend over several spans. */
function renderLine(spans: Span[], highlight: RegExp | undefined): ComponentChildren {
  const line = joinSpans(spans)
  const matches = highlight ? [...line.matchAll(highlight)].filter((match) => match[0]) : []
  let next = 0
  let offset = 0
  return spans.map(({ text, style }) => {
    const parts: ComponentChildren[] = []
    for (const end = offset + text.length; offset < end;) {
      const match = matches[next]
      const isMatch = match && match.index <= offset
      const boundary = !match ? end : isMatch ? match.index + match[0].length : match.index
      const part = line.slice(offset, Math.min(boundary, end))
      parts.push(isMatch ? <mark>{part}</mark> : part)
      offset += part.length
      if (isMatch && offset === boundary) next++
    }
    // Preact sets styles through the CSS object model, which the content security policy allows.
    return style ? <span style={toCss(style)}>{parts}</span> : parts
  })
}

/** The background with the least contrast in each theme: `--selection` in app.css. */
const LIGHT_BACKGROUND: Rgb = [0xcd, 0xe5, 0xe2]
const DARK_BACKGROUND: Rgb = [0x24, 0x47, 0x4a]
const GRAY: Rgb = [128, 128, 128]
/** WCAG's minimum for text. */
const MIN_CONTRAST = 4.5

function toCss({ color, background, bold, dim, italic, underline, inverse }: Style): CSSProperties {
  if (inverse) [color, background] = [background, color ?? GRAY]
  if (dim) color ??= GRAY
  return {
    color: background
      ? readable(color ?? (luminance(background) > 0.18 ? [0, 0, 0] : [255, 255, 255]), background)
      : color && `light-dark(${readable(color, LIGHT_BACKGROUND)}, ${readable(color, DARK_BACKGROUND)})`,
    backgroundColor: background && `rgb(${background})`,
    fontWeight: bold ? 'bold' : undefined,
    fontStyle: italic ? 'italic' : undefined,
    textDecoration: underline ? 'underline' : undefined,
  }
}

/** Mixes `color` with as little black or white as makes it readable on `background`. */
function readable(color: Rgb, background: Rgb): string {
  const base = luminance(background) + 0.05
  const target = base > 0.23 ? 0 : 255
  for (let step = 0; ; step++) {
    const mixed = color.map((channel) => Math.round(channel + ((target - channel) * step) / 20)) as Rgb
    const ratio = (luminance(mixed) + 0.05) / base
    if (step === 20 || Math.max(ratio, 1 / ratio) >= MIN_CONTRAST) return `rgb(${mixed})`
  }
}

/** The relative luminance, as WCAG defines it. */
function luminance(color: Rgb): number {
  const [red, green, blue] = color.map((c) => (c <= 10 ? c / 255 / 12.92 : ((c / 255 + 0.055) / 1.055) ** 2.4))
  return 0.2126 * red + 0.7152 * green + 0.0722 * blue
}
