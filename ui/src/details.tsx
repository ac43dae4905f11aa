/** Details of an expanded log line: its fields and the actions on it. */

import type { Entry } from './api'
import { Icon } from './icons'
import { correlationIds, parseEntry } from './line'
import { type Condition, filterBy, matchAllSelector, streamSelector } from './logql'
import { copyToClipboard, navigate, query, toggleColumn, utc, view, viewToUrl } from './state'
import { SECOND, dateTimeParts, formatAgo, now } from './time'

/** Navigates to the entry's stream, from one hour before the entry to one hour after it. */
export function showContext(entry: Entry) {
  const at = BigInt(entry.ts)
  const [hourLater, currentTime] = [at + 3600n * SECOND, now()]
  const range = { from: String(at - 3600n * SECOND), to: String(hourLater < currentTime ? hourLater : currentTime) }
  navigate({ query: streamSelector(entry.stream), at: entry.ts, tab: 'lines', range })
}

export function Details({ entry }: { entry: Entry }) {
  const { message, pairs, parser } = parseEntry(entry)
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
        {correlationIds(entry).map(({ name, value, parser }) => (
          <button
            key={name}
            onClick={() =>
              navigate({
                query: filterBy(matchAllSelector.value, { name, value, parser, isLabel: name in entry.stream }),
              })
            }
            title={value}
          >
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
      {(message.length > 140 || message.includes('\n')) && <pre class="message">{message}</pre>}
      <div class="tables">
        {pairs.length > 0 && <FieldTable title="Parsed fields" entry={entry} pairs={pairs} parser={parser} />}
        <FieldTable title="Structured metadata" entry={entry} pairs={Object.entries(entry.fields)} />
        <FieldTable title="Labels" entry={entry} pairs={Object.entries(entry.stream)} isLabel />
      </div>
    </div>
  )
}

function FieldTable(props: {
  title: string
  entry: Entry
  pairs: [string, string][]
  isLabel?: boolean
  parser?: string
}) {
  const { title, pairs, isLabel = false, parser } = props
  if (!pairs.length) return null
  const addFilter = (condition: Pick<Condition, 'name' | 'value' | 'exclude'>) =>
    navigate({ query: filterBy(query.value, { ...condition, isLabel, parser }) })
  return (
    <section>
      <h3>{title}</h3>
      <dl>
        {pairs.map(([name, value]) => (
          <div key={name}>
            <dt>{name}</dt>
            <dd>{value}</dd>
            <span class="tools">
              <button
                title={`Filter by ${name} = ${value}`}
                aria-label={`Filter by ${name} = ${value}`}
                onClick={() => addFilter({ name, value })}
              >
                <Icon name="include" />
              </button>
              <button
                title={`Exclude ${name} = ${value}`}
                aria-label={`Exclude ${name} = ${value}`}
                onClick={() => addFilter({ name, value, exclude: true })}
              >
                <Icon name="exclude" />
              </button>
              <button
                title={`Show ${name} as a column`}
                aria-label={`Show ${name} as a column`}
                onClick={() => toggleColumn(name)}
              >
                <Icon name="column" />
              </button>
            </span>
          </div>
        ))}
      </dl>
    </section>
  )
}
