/** The values of one label or field in the sidebar, with their line counts. */

import { useSignal } from '@preact/signals'
import { useEffect, useRef } from 'preact/hooks'
import { queryInstant } from './api'
import type { FieldInfo } from './fieldlist'
import { formatCount } from './histogram'
import { Icon } from './icons'
import { useLoad } from './load'
import { appendStage, countBy, escapeRegExp, exposeField, matchAllSelector, quote } from './logql'
import { Failure } from './report'
import { planShortening, shorten } from './shorten'
import { navigate, search, view } from './state'
import { plainText } from './terminal'
import { type Search, chosenValues, narrow, withValues } from './terms'
import { type TimeSpan, asWindow, resolveRange } from './time'
import { translate } from './translation'

const FIRST_VALUES = 10
const MORE_VALUES = 100
/** In characters. A value wraps over up to three lines. */
const MAX_VALUE_WIDTH = 52
const TYPING_PAUSE_MS = 250

interface Count {
  value: string
  lines: number
}

const isSameValue = (a: string, b: string) => a.toLowerCase() === b.toLowerCase()

/** Returns the `limit` most frequent values that contain `part`. */
async function countValues(
  query: string,
  { name, parser }: FieldInfo,
  part: string,
  limit: number,
  span: TimeSpan,
  abort: AbortSignal,
) {
  const exposed = exposeField(query, name, parser)
  const filtered = part
    ? appendStage(exposed.query, `| ${exposed.label}=~${quote(`(?i).*${escapeRegExp(part)}.*`)}`)
    : query
  const { time, window } = asWindow(span)
  const counts = countBy(filtered, name, parser, window)

  // One of the groups may be that of the lines without the field.
  const samples = await queryInstant(`topk(${limit + 1}, ${counts.query})`, time, abort)
  const values = samples.map(([labels, lines]): Count => ({ value: labels[counts.label], lines }))
  return values.filter(({ value }) => value).slice(0, limit)
}

export function Values({ field }: { field: FieldInfo }) {
  const { name, parser } = field
  const subject = { name, parser, isLabel: field.isLabel && !field.isAlsoField }
  const current: Search = field.isRenamed ? { query: search.value.query } : search.value
  const chosen = chosenValues(current, subject)
  const { range } = view.value

  // A second tick may come before the search of the first is translated.
  const ticked = useRef(chosen)
  useEffect(() => void (ticked.current = chosen), [search.value])
  const toggle = (value: string) => {
    const others = ticked.current.filter((other) => !isSameValue(other, value))
    ticked.current = others.length < ticked.current.length ? others : [...others, value]
    navigate({ query: withValues(current, subject, ticked.current) ?? view.value.query })
  }

  const limit = useSignal(FIRST_VALUES)
  const typed = useSignal('')
  const part = useSignal('')
  useEffect(() => {
    const timer = setTimeout(() => (part.value = typed.value), TYPING_PAUSE_MS)
    return () => clearTimeout(timer)
  }, [typed.value])

  // The counts ignore the choice among these values, so that the others can still be added to it.
  const unrestricted = withValues(current, subject, [])
  const { value: counts, error } = useLoad(
    async (abort) => {
      const span = resolveRange(range)
      let query = current.query
      if (chosen.length) query = unrestricted ? (await translate(unrestricted, span)).query : matchAllSelector.value
      return countValues(query, field, part.value, limit.value + 1, span, abort)
    },
    [unrestricted ?? current.query, matchAllSelector.value, range, part.value, limit.value],
  )
  if (error) return <Failure error={error} />
  if (!counts) return <p class="muted">Counting…</p>

  const shown = counts.slice(0, limit.value)
  const unlisted = part.value
    ? []
    : chosen.filter((value) => !shown.some((count) => isSameValue(count.value, value)))
  const hasMore = counts.length > shown.length
  const shortening = planShortening(
    shown.map(({ value }) => plainText(value)),
    MAX_VALUE_WIDTH,
  )
  const total = shown.reduce((sum, { lines }) => sum + lines, 0)

  const row = ({ value, lines }: Count) => {
    const label = plainText(value)
    return (
      <li key={value}>
        {current.terms && (
          <input
            type="checkbox"
            aria-label={`Include ${label}`}
            checked={chosen.some((other) => isSameValue(other, value))}
            disabled={withValues(current, subject, [value]) === undefined}
            onChange={() => toggle(value)}
          />
        )}
        <button
          class="value"
          title={`Filter by ${name} = ${label}`}
          onClick={() => navigate({ query: narrow(current, { ...subject, value }) })}
        >
          <span class="value-bar" style={{ width: `${(lines / (total || 1)) * 100}%` }} />
          <span class="value-text">{shorten(label, shortening)}</span>
          <small>{lines > 0 && formatCount(lines)}</small>
        </button>
        <button
          class="overlay tool"
          title={`Exclude ${name} = ${label}`}
          aria-label={`Exclude ${label}`}
          onClick={() => navigate({ query: narrow(current, { ...subject, value, exclude: true }) })}
        >
          <Icon name="exclude" />
        </button>
      </li>
    )
  }
  return (
    <>
      {(hasMore || shown.length > FIRST_VALUES || typed.value || part.value) && (
        <input
          type="search"
          placeholder="Find a value"
          aria-label={`Find a value of ${name}`}
          value={typed.value}
          onInput={(event) => (typed.value = event.currentTarget.value)}
        />
      )}
      <ul>{[...shown, ...unlisted.map((value) => ({ value, lines: 0 }))].map(row)}</ul>
      {!shown.length && <p class="muted">No values in the lines of this search</p>}
      {hasMore && (
        <button class="link" onClick={() => (limit.value += MORE_VALUES)}>
          More values
        </button>
      )}
    </>
  )
}
