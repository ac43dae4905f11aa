/** The log list: infinite scrolling in both directions, with rows that expand to show their fields. */

import { useSignal } from '@preact/signals'
import { Component } from 'preact'
import { useEffect, useLayoutEffect, useMemo, useRef } from 'preact/hooks'
import type { Entry } from './api'
import { Details, showContext } from './details'
import type { Feed } from './feed'
import { formatCount } from './histogram'
import { condenseHeader, entryLevel, fieldValue, parseEntry, sourceLabel, visiblePairs } from './line'
import { highlightPattern } from './logql'
import { LogText } from './logtext'
import { type Shortening, planShortening, shorten } from './shorten'
import { columns, nextPaint, oldestFirst, query, raw, relative, showToast, utc, view, wrap } from './state'
import { plainText } from './terminal'
import { dateTimeParts, formatAgo, needsDate, resolveRange } from './time'

/** The next page is loaded when the remaining scroll distance falls below this. */
const PREFETCH_DISTANCE_PX = 1200
/** How long tailed entries are held back after the pointer moves, so that rows do not shift under it. */
const POINTER_PAUSE_MS = 2500
/** In characters. */
const MAX_COLUMN_WIDTH = 36

interface RowOptions {
  /** The source label, followed by the fields that the user has chosen. */
  columns: (Shortening & { name: string })[]
  showDate: boolean
  highlight?: RegExp
  utc: boolean
  raw: boolean
  /** Set if timestamps are relative. Incremented periodically to re-render them. */
  tick?: number
}

const keys = new WeakMap<Entry, number>()
let lastKey = 0
/** Returns a stable render key for an entry. */
function entryKey(entry: Entry): number {
  let key = keys.get(entry)
  if (!key) keys.set(entry, (key = ++lastKey))
  return key
}

export function Rows({ feed, onJumpToNewest }: { feed: Feed; onJumpToNewest: () => void }) {
  const { entries, hasNewest, hasOldest, loading, unseen, dropped } = feed.state.value
  const scroller = useRef<HTMLDivElement>(null)
  const expanded = useSignal<ReadonlySet<number>>(new Set())
  const current = useSignal(-1)
  const anchor = useRef<{ row: Element; top: number } | undefined>(undefined)
  const isReversed = oldestFirst.value
  const at = view.value.at

  const layout = useMemo(
    () =>
      [sourceLabel(entries), ...columns.value].map((name) => {
        const values = entries.map((entry) => plainText(fieldValue(entry, name)))
        return { name, ...planShortening(values, MAX_COLUMN_WIDTH) }
      }),
    [entries, columns.value],
  )
  const showDate = !relative.value && needsDate(resolveRange(view.value.range), utc.value)
  const highlight = useMemo(() => highlightPattern(query.value), [query.value])
  const tick = useSignal(0)
  useEffect(() => {
    const timer = setInterval(() => relative.value && tick.value++, 10_000)
    return () => clearInterval(timer)
  }, [])
  const options = useMemo<RowOptions>(
    () => ({
      columns: layout,
      showDate,
      highlight,
      utc: utc.value,
      raw: raw.value,
      tick: relative.value ? tick.value : undefined,
    }),
    // New options re-render every row, so compare the layout by value.
    [JSON.stringify(layout), showDate, highlight, utc.value, raw.value, relative.value, tick.value],
  )
  const ordered = isReversed ? [...entries].reverse() : entries

  // Scroll anchoring: keep the visible rows in place when rows are added or evicted above them.
  const container = scroller.current
  if (container && (container.scrollTop > 4 || isReversed || expanded.value.size)) {
    const top = container.getBoundingClientRect().top
    const row = [...container.querySelectorAll('.row')].find((row) => row.getBoundingClientRect().bottom > top)
    anchor.current = row && { row, top: row.getBoundingClientRect().top }
  } else anchor.current = undefined
  useLayoutEffect(() => {
    const saved = anchor.current
    if (isReversed && feed.atNewest) scroller.current!.scrollTop = scroller.current!.scrollHeight
    else if (saved?.row.isConnected)
      scroller.current!.scrollTop += saved.row.getBoundingClientRect().top - saved.top
  }, [entries, options])

  const prefetch = () => {
    const container = scroller.current
    if (!container) return
    const above = container.scrollTop
    const below = container.scrollHeight - container.clientHeight - container.scrollTop
    feed.atNewest = (isReversed ? below : above) < 40
    if (above < PREFETCH_DISTANCE_PX) void (isReversed ? feed.loadOlder() : feed.loadNewer())
    if (below < PREFETCH_DISTANCE_PX) void (isReversed ? feed.loadNewer() : feed.loadOlder())
  }
  useEffect(() => void nextPaint().then(prefetch), [feed, entries.length, loading])

  // Scroll to the linked entry if there is one, and otherwise to the newest entry.
  useLayoutEffect(() => {
    const container = scroller.current
    if (!container) return
    const index = at ? ordered.findIndex((entry) => entry.ts === at) : -1
    const row = container.querySelectorAll('.row')[index]
    if (row) {
      current.value = index
      container.scrollTop +=
        row.getBoundingClientRect().top - container.getBoundingClientRect().top - container.clientHeight / 3
    } else container.scrollTop = isReversed ? container.scrollHeight : 0
  }, [feed, isReversed, wrap.value, loading === 'first'])

  const toggle = (entry: Entry) => {
    const next = new Set(expanded.value)
    if (!next.delete(entryKey(entry))) next.add(entryKey(entry))
    expanded.value = next
  }

  useEffect(() => {
    const onKeyDown = (event: KeyboardEvent) => {
      if (isTyping(event) || event.metaKey || event.ctrlKey || event.altKey) return
      const delta = { j: 1, k: -1 }[event.key]
      const entry = ordered[current.value]
      if (delta) {
        const next = Math.max(0, Math.min(ordered.length - 1, current.value + delta))
        current.value = next
        scroller.current?.querySelectorAll('.row')[next]?.scrollIntoView({ block: 'nearest' })
      } else if (event.key === 'Enter' && entry && !(event.target as Element).closest('button')) toggle(entry)
      else if (event.key === 'c' && entry) showContext(entry)
      else if (event.key === 'g') onJumpToNewest()
      else return
      event.preventDefault()
    }
    addEventListener('keydown', onKeyDown)
    return () => removeEventListener('keydown', onKeyDown)
  })

  return (
    <div class="lines">
      {(unseen > 0 || (!hasNewest && !at && entries.length > 0)) && (
        <button class={`newest${isReversed ? ' below' : ''}`} onClick={onJumpToNewest}>
          {unseen ? `${formatCount(unseen)} new lines` : 'Jump to newest'}
        </button>
      )}
      {dropped > 0 && (
        <p class="note">
          {formatCount(dropped)} lines arrived too fast for live tail. They are stored; run the query again to see
          them.
        </p>
      )}
      <div
        class={`scroller${wrap.value ? ' wrap' : ''}`}
        ref={scroller}
        onScroll={prefetch}
        onCopy={(event) => copyRows(event, ordered)}
        onPointerMove={() => (feed.pausedUntil = Date.now() + POINTER_PAUSE_MS)}
        onPointerLeave={() => (feed.pausedUntil = 0)}
        tabIndex={0}
        role="list"
        aria-label="Lines"
        style={{
          '--columns': [showDate ? 23 : 12, ...layout.map(({ width }) => width)]
            .map((width) => `minmax(0, ${width + 0.5}ch)`)
            .join(' '),
        }}
      >
        {isReversed && (
          <EndMarker done={hasOldest} loading={loading === 'older'} text="No older logs in this time range" />
        )}
        {ordered.map((entry, i) => {
          const key = entryKey(entry)
          return (
            <Row
              key={key}
              entry={entry}
              options={options}
              isOpen={expanded.value.has(key)}
              isCurrent={current.value === i}
              isTarget={at === entry.ts}
              toggle={toggle}
            />
          )
        })}
        {!isReversed && (
          <EndMarker done={hasOldest} loading={loading === 'older'} text="No older logs in this time range" />
        )}
      </div>
    </div>
  )
}

/** If the selection spans several rows, copies their raw lines with timestamps instead of the rendered text. */
function copyRows(event: ClipboardEvent, ordered: Entry[]) {
  const range = getSelection()?.rangeCount ? getSelection()!.getRangeAt(0) : undefined
  const rows = [...(event.currentTarget as Element).querySelectorAll('.row')]
  const selected = ordered.filter((_, i) => rows[i] && range?.intersectsNode(rows[i]))
  if (selected.length < 2) return
  event.preventDefault()
  event.clipboardData?.setData(
    'text/plain',
    selected
      .map(({ ts, line }) => {
        const { date, time } = dateTimeParts(BigInt(ts), utc.value)
        return `${date} ${time} ${line.trimEnd()}`
      })
      .join('\n'),
  )
  showToast(`${selected.length} lines copied`)
}

export const isTyping = (event: Event) =>
  event
    .composedPath()
    .some(
      (node) =>
        node instanceof HTMLElement && (node.isContentEditable || /^(INPUT|TEXTAREA|SELECT)$/.test(node.tagName)),
    )

function EndMarker({ done, loading, text }: { done: boolean; loading: boolean; text: string }) {
  return <p class="end muted">{done ? text : loading ? 'Loading…' : ' '}</p>
}

interface RowProps {
  entry: Entry
  options: RowOptions
  isOpen: boolean
  isCurrent: boolean
  isTarget: boolean
  toggle: (entry: Entry) => void
}

class Row extends Component<RowProps> {
  override shouldComponentUpdate(next: RowProps) {
    const { entry, options, isOpen, isCurrent, isTarget } = this.props
    return (
      next.entry !== entry ||
      next.options !== options ||
      next.isOpen !== isOpen ||
      next.isCurrent !== isCurrent ||
      next.isTarget !== isTarget
    )
  }

  render({ entry, options, isOpen, isCurrent, isTarget, toggle }: RowProps) {
    const parsed = parseEntry(entry)
    const { date, time } = dateTimeParts(BigInt(entry.ts), options.utc)
    const severity = entryLevel(entry)
    const pairs = options.raw ? [] : visiblePairs(parsed)
    const condensed = condenseHeader(parsed.message)
    const hidesMatch = options.highlight && condensed.search(options.highlight) < 0
    const message = hidesMatch ? parsed.message : condensed
    return (
      <div
        class={`row is-${severity}${isOpen ? ' open' : ''}${isCurrent ? ' current' : ''}${isTarget ? ' target' : ''}`}
        role="listitem"
      >
        <div class="row-summary" onClick={() => getSelection()?.isCollapsed !== false && toggle(entry)}>
          <button
            class="time"
            aria-expanded={isOpen}
            aria-label={`${severity}, ${date} ${time}`}
            title={`${date} ${time}, ${severity}`}
          >
            {options.tick !== undefined ? formatAgo(BigInt(entry.ts)) : options.showDate ? `${date} ${time}` : time}
          </button>
          {options.columns.map((column, i) => {
            const value = plainText(fieldValue(entry, column.name))
            return (
              <span key={i} class={i ? 'cell' : 'cell source'} title={`${column.name}: ${value}`}>
                {shorten(value, column)}
              </span>
            )
          })}
          <span class="text">
            <LogText text={options.raw ? entry.line : message} highlight={options.highlight} compact />
            {pairs.map(({ key, value }, i) => (
              <span key={i} class="pair">
                {(i > 0 || parsed.message) && ' '}
                <i>{plainText(key)}=</i>
                <LogText text={value || '""'} highlight={options.highlight} compact />
              </span>
            ))}
          </span>
        </div>
        {isOpen && <Details entry={entry} />}
      </div>
    )
  }
}
