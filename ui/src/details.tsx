/** Details of an expanded log line: its fields and the actions on it. */

import { useSignal } from '@preact/signals'
import { useEffect } from 'preact/hooks'
import { type Entry, fetchEntries } from './api'
import { type EntryField, entryFields } from './clicks'
import { Icon, type IconName } from './icons'
import { correlationIds, parseEntry } from './line'
import { matchAllSelector, sameIdQuery, streamQuery } from './logql'
import { LogText } from './logtext'
import { copyToClipboard, navigate, query, toggleColumn, utc, view, viewToUrl } from './state'
import { plainText } from './terminal'
import { SECOND, dateTimeParts, formatAgo, now } from './time'

/** Fetches a tailed entry again, to learn which of its fields are stream labels. */
async function categorize(entry: Entry): Promise<Entry> {
  if (!entry.isTailed) return entry
  const start = BigInt(entry.ts)
  const request = {
    query: query.value,
    start,
    end: start + 1n,
    limit: 1000,
    direction: 'forward',
    cursor: '',
  } as const
  const { entries } = await fetchEntries(request).catch(() => ({ entries: [] }))
  const labels = Object.entries({ ...entry.stream, ...entry.fields })
  const isSame = ({ line, stream, fields }: Entry) =>
    line === entry.line && labels.every(([name, value]) => (fields[name] ?? stream[name]) === value)
  return entries.find(isSame) ?? entry
}

/** Navigates to the entry's stream, from one hour before the entry to one hour after it. */
export async function showContext(entry: Entry) {
  const at = BigInt(entry.ts)
  const [hourLater, currentTime] = [at + 3600n * SECOND, now()]
  // An entry is in the future if its sender's clock is ahead.
  const end = at < currentTime && currentTime < hourLater ? currentTime : hourLater
  const range = { from: String(at - 3600n * SECOND), to: String(end) }
  const { stream } = await categorize(entry)
  navigate({ query: streamQuery(stream, query.value), at: entry.ts, tab: 'lines', range })
}

export function Details(props: { entry: Entry }) {
  const categorized = useSignal(props.entry)
  useEffect(() => void categorize(props.entry).then((entry) => (categorized.value = entry)), [])
  const entry = categorized.value
  const { message } = parseEntry(entry)
  const { parsed, metadata, labels } = entryFields(entry, query.value)
  const at = BigInt(entry.ts)
  const permalink = () => {
    const range = { from: String(at - 1800n * SECOND), to: String(at + 1800n * SECOND) }
    return (
      location.origin +
      viewToUrl({
        ...view.value,
        query: query.value === matchAllSelector.value ? '' : view.value.query,
        range,
        at: entry.ts,
        tab: 'lines',
      })
    )
  }
  return (
    <div class="details">
      <div class="actions">
        <button onClick={() => showContext(entry)}>
          <Icon name="context" />
          Show context
        </button>
        {correlationIds(entry).map(({ name, value }) => (
          <button key={name} onClick={() => navigate({ query: sameIdQuery(name, value) })} title={value}>
            <Icon name="correlate" />
            Same {name}
          </button>
        ))}
        <button onClick={() => copyToClipboard(entry.line, 'Line')}>
          <Icon name="copy" />
          Copy line
        </button>
        <button onClick={() => copyToClipboard(permalink(), 'Link')}>
          <Icon name="link" />
          Copy link
        </button>
        <span class="muted">
          {dateTimeParts(at, utc.value).date} {dateTimeParts(at, utc.value).time}, {formatAgo(at)}
        </span>
      </div>
      {!parsed.length && (message.length > 80 || /[\n\r]./.test(message)) && (
        <pre class="message" tabIndex={0}>
          <LogText text={message} />
        </pre>
      )}
      <div class="tables">
        <FieldTable title="Parsed fields" fields={parsed} />
        <FieldTable title="Structured metadata" fields={metadata} />
        <FieldTable title="Labels" fields={labels} />
      </div>
    </div>
  )
}

function FieldTable({ title, fields }: { title: string; fields: EntryField[] }) {
  if (!fields.length) return null
  // A long value, such as a traceback, gets the full width.
  const isWide = fields.some(({ value }) => value.length > 140 || /\n./.test(value))
  return (
    <section class={isWide ? 'wide' : ''}>
      <h2>{title}</h2>
      <dl>
        {fields.map(({ key, name, value, filter }, i) => {
          // The label name of a key in another script is only underscores.
          const spokenName = /^[ -~]+$/.test(key) ? name : key
          const condition = `${spokenName} = ${plainText(value).slice(0, 200)}`
          const tool = (icon: IconName, label: string, onClick: () => void) => (
            <button title={label} aria-label={label} onClick={onClick}>
              <Icon name={icon} />
            </button>
          )
          return (
            <div key={i}>
              <dt>{plainText(key)}</dt>
              <dd>
                <LogText text={value || '""'} />
              </dd>
              <dd class="tools">
                {tool('include', `Filter by ${condition}`, () => navigate({ query: filter(false) }))}
                {tool('exclude', `Exclude ${condition}`, () => navigate({ query: filter(true) }))}
                {tool('column', `Show ${spokenName} as a column`, () => toggleColumn(name))}
              </dd>
            </div>
          )
        })}
      </dl>
    </section>
  )
}
