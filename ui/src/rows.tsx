/** The lines: they scroll without end in both directions, and open to show their fields. */

import { useSignal } from '@preact/signals'
import { Component, type ComponentChildren } from 'preact'
import { useEffect, useLayoutEffect, useMemo, useRef } from 'preact/hooks'
import type { Entry } from './api'
import { Details, showAround } from './details'
import type { Feed } from './feed'
import { grouped } from './histogram'
import { field, level, read, shownPairs, sourceLabel } from './line'
import { needles } from './logql'
import { columns, oldestFirst, painted, query, raw, relative, tell, utc, view, wrap } from './state'
import { ago, clock } from './time'

/** More lines are fetched when fewer pixels than these are left to scroll. */
const AHEAD = 1200
/** New lines do not move those below a pointer that moved so short a time ago, in milliseconds. */
const HELD_FOR = 2500

interface Look {
  source: string
  columns: string[]
  marked?: RegExp
  utc: boolean
  raw: boolean
  /** Set if rows say how long ago they were. It changes when they have to say something else. */
  minute?: number
}

const keys = new WeakMap<Entry, number>()
let lastKey = 0
/** Returns a number that stays with an entry. */
function keyOf(entry: Entry): number {
  let key = keys.get(entry)
  if (!key) keys.set(entry, (key = ++lastKey))
  return key
}

export function Rows({ feed, newest }: { feed: Feed; newest: () => void }) {
  const { entries, hasNewest, hasOldest, loading, waiting, dropped } = feed.state.value
  const scroller = useRef<HTMLDivElement>(null)
  const open = useSignal<ReadonlySet<number>>(new Set())
  const current = useSignal(-1)
  const anchor = useRef<{ row: Element; top: number } | undefined>(undefined)
  const isReversed = oldestFirst.value
  const at = view.value.at

  const source = useMemo(() => sourceLabel(entries), [entries])
  const marked = useMemo(() => needles(query.value), [query.value])
  const minute = useSignal(0)
  useEffect(() => {
    const timer = setInterval(() => relative.value && minute.value++, 10_000)
    return () => clearInterval(timer)
  }, [])
  const look = useMemo<Look>(
    () => ({
      source,
      columns: columns.value,
      marked,
      utc: utc.value,
      raw: raw.value,
      minute: relative.value ? minute.value : undefined,
    }),
    [source, columns.value, marked, utc.value, raw.value, relative.value, minute.value],
  )
  const shown = isReversed ? [...entries].reverse() : entries

  // What is on the screen stays where it is when lines come or go above it.
  const box = scroller.current
  if (box && (box.scrollTop > 4 || isReversed || open.value.size)) {
    const top = box.getBoundingClientRect().top
    const row = [...box.querySelectorAll('.row')].find((row) => row.getBoundingClientRect().bottom > top)
    anchor.current = row && { row, top: row.getBoundingClientRect().top }
  } else anchor.current = undefined
  useLayoutEffect(() => {
    const kept = anchor.current
    if (isReversed && feed.atNewest) scroller.current!.scrollTop = scroller.current!.scrollHeight
    else if (kept?.row.isConnected) scroller.current!.scrollTop += kept.row.getBoundingClientRect().top - kept.top
  }, [entries, look])

  const lookAhead = () => {
    const box = scroller.current
    if (!box) return
    const above = box.scrollTop
    const below = box.scrollHeight - box.clientHeight - box.scrollTop
    feed.atNewest = (isReversed ? below : above) < 40
    if (above < AHEAD) void (isReversed ? feed.older() : feed.newer())
    if (below < AHEAD) void (isReversed ? feed.newer() : feed.older())
  }
  useEffect(() => void painted().then(lookAhead), [entries.length, loading])

  // A link to a line leads to it, and the newest line is where reading begins.
  useLayoutEffect(() => {
    const box = scroller.current
    if (!box) return
    const index = at ? shown.findIndex((entry) => entry.ts === at) : -1
    const row = box.querySelectorAll('.row')[index]
    if (row) {
      current.value = index
      box.scrollTop += row.getBoundingClientRect().top - box.getBoundingClientRect().top - box.clientHeight / 3
    } else box.scrollTop = isReversed ? box.scrollHeight : 0
  }, [feed, isReversed, wrap.value, loading === 'first'])

  const toggle = (entry: Entry) => {
    const next = new Set(open.value)
    if (!next.delete(keyOf(entry))) next.add(keyOf(entry))
    open.value = next
  }

  useEffect(() => {
    const onKey = (event: KeyboardEvent) => {
      if (isTyping(event) || event.metaKey || event.ctrlKey || event.altKey) return
      const move = { j: 1, k: -1 }[event.key]
      const entry = shown[current.value]
      if (move) {
        const next = Math.max(0, Math.min(shown.length - 1, current.value + move))
        current.value = next
        scroller.current?.querySelectorAll('.row')[next]?.scrollIntoView({ block: 'nearest' })
      } else if (event.key === 'Enter' && entry && !(event.target as Element).closest('button')) toggle(entry)
      else if (event.key === 'c' && entry) showAround(entry)
      else if (event.key === 'g') newest()
      else return
      event.preventDefault()
    }
    addEventListener('keydown', onKey)
    return () => removeEventListener('keydown', onKey)
  })

  return (
    <div class="lines">
      {(waiting > 0 || (!hasNewest && !at && entries.length > 0)) && (
        <button class={`newest${isReversed ? ' below' : ''}`} onClick={newest}>
          {waiting ? `${grouped(waiting)} new lines` : 'To the newest lines'}
        </button>
      )}
      {dropped > 0 && (
        <p class="note">
          {grouped(dropped)} lines came in too fast to be shown here. They are stored; run the search again to see
          them.
        </p>
      )}
      <div
        class={`scroller${wrap.value ? ' wrap' : ''}`}
        ref={scroller}
        onScroll={lookAhead}
        onCopy={(event) => copyRows(event, shown)}
        onPointerMove={() => (feed.heldUntil = Date.now() + HELD_FOR)}
        onPointerLeave={() => (feed.heldUntil = 0)}
        tabIndex={0}
        role="list"
        aria-label="Lines"
        style={{ '--columns': `var(--time) ${'minmax(70px, 130px) '.repeat(look.columns.length + 1)}` }}
      >
        {isReversed && <End done={hasOldest} loading={loading === 'older'} text="Nothing older in this range" />}
        {shown.map((entry, i) => {
          const key = keyOf(entry)
          return (
            <Row
              key={key}
              entry={entry}
              look={look}
              isOpen={open.value.has(key)}
              isCurrent={current.value === i}
              isMeant={at === entry.ts}
              toggle={toggle}
            />
          )
        })}
        {!isReversed && <End done={hasOldest} loading={loading === 'older'} text="Nothing older in this range" />}
      </div>
    </div>
  )
}

/** Copies whole lines, as they were sent, if more than one is selected. */
function copyRows(event: ClipboardEvent, shown: Entry[]) {
  const range = getSelection()?.rangeCount ? getSelection()!.getRangeAt(0) : undefined
  const rows = [...(event.currentTarget as Element).querySelectorAll('.row')]
  const selected = shown.filter((_, i) => rows[i] && range?.intersectsNode(rows[i]))
  if (selected.length < 2) return
  event.preventDefault()
  event.clipboardData?.setData(
    'text/plain',
    selected
      .map(({ ts, line }) => {
        const { date, time } = clock(BigInt(ts), utc.value)
        return `${date} ${time} ${line.trimEnd()}`
      })
      .join('\n'),
  )
  tell(`${selected.length} lines copied`)
}

export const isTyping = (event: Event) =>
  event
    .composedPath()
    .some(
      (node) =>
        node instanceof HTMLElement && (node.isContentEditable || /^(INPUT|TEXTAREA|SELECT)$/.test(node.tagName)),
    )

function End({ done, loading, text }: { done: boolean; loading: boolean; text: string }) {
  return <p class="end quiet">{done ? text : loading ? 'Loading…' : ' '}</p>
}

interface RowProps {
  entry: Entry
  look: Look
  isOpen: boolean
  isCurrent: boolean
  isMeant: boolean
  toggle: (entry: Entry) => void
}

class Row extends Component<RowProps> {
  override shouldComponentUpdate(next: RowProps) {
    const { entry, look, isOpen, isCurrent, isMeant } = this.props
    return (
      next.entry !== entry ||
      next.look !== look ||
      next.isOpen !== isOpen ||
      next.isCurrent !== isCurrent ||
      next.isMeant !== isMeant
    )
  }

  render({ entry, look, isOpen, isCurrent, isMeant, toggle }: RowProps) {
    const reading = read(entry)
    const { date, time } = clock(BigInt(entry.ts), look.utc)
    const severity = level(entry)
    const pairs = look.raw ? [] : shownPairs(reading)
    return (
      <div
        class={`row is-${severity}${isOpen ? ' open' : ''}${isCurrent ? ' current' : ''}${isMeant ? ' meant' : ''}`}
        role="listitem"
      >
        <div class="head" onClick={() => getSelection()?.isCollapsed !== false && toggle(entry)}>
          <button
            class="time"
            aria-expanded={isOpen}
            aria-label={`${severity}, ${date} ${time}`}
            title={`${date} ${time}, ${severity}`}
          >
            {look.minute === undefined ? time : ago(BigInt(entry.ts))}
          </button>
          <span class="cell source" title={entry.stream[look.source]}>
            {entry.stream[look.source] ?? ''}
          </span>
          {look.columns.map((name) => (
            <span key={name} class="cell" title={name}>
              {field(entry, name)}
            </span>
          ))}
          <span class="text">
            {look.raw ? mark(entry.line, look.marked) : reading.message && mark(reading.message, look.marked)}
            {pairs.map(([name, value], i) => (
              <span key={name} class="pair">
                {(i > 0 || reading.message) && ' '}
                <i>{name}=</i>
                {mark(value, look.marked)}
              </span>
            ))}
          </span>
        </div>
        {isOpen && <Details entry={entry} />}
      </div>
    )
  }
}

/** Marks what was searched. */
function mark(text: string, marked: RegExp | undefined): ComponentChildren {
  if (!marked) return text
  const parts: ComponentChildren[] = []
  let end = 0
  for (const found of text.matchAll(marked)) {
    if (!found[0]) break
    parts.push(text.slice(end, found.index), <mark>{found[0]}</mark>)
    end = found.index + found[0].length
  }
  return parts.length ? [...parts, text.slice(end)] : text
}
