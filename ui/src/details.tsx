/** What an open line shows: its fields, and where to go on from them. */

import type { Entry } from './api'
import { Icon } from './icons'
import { read, threads } from './line'
import { type Condition, everything, filterBy, streamSelector } from './logql'
import { address, copy, query, show, toggleColumn, utc, view } from './state'
import { SECOND, ago, clock, now } from './time'

/** Shows the lines of the same stream before and after an entry. */
export function showAround(entry: Entry) {
  const at = BigInt(entry.ts)
  const [after, present] = [at + 3600n * SECOND, now()]
  const range = { from: String(at - 3600n * SECOND), to: String(after < present ? after : present) }
  show({ query: streamSelector(entry.stream), at: entry.ts, tab: 'lines', range })
}

export function Details({ entry }: { entry: Entry }) {
  const { message, pairs, parser } = read(entry)
  const at = BigInt(entry.ts)
  const link = () => {
    const range = { from: String(at - 1800n * SECOND), to: String(at + 1800n * SECOND) }
    return (
      location.origin +
      address({
        ...view.value,
        query: query.value === everything.value ? '' : view.value.query,
        range,
        at: entry.ts,
        tab: 'lines',
      })
    )
  }
  return (
    <div class="details">
      <div class="actions">
        <button onClick={() => showAround(entry)}>
          <Icon name="around" />
          Before and after
        </button>
        {threads(entry).map(({ name, value, parser }) => (
          <button
            key={name}
            onClick={() =>
              show({ query: filterBy(everything.value, { name, value, parser, isLabel: name in entry.stream }) })
            }
            title={value}
          >
            <Icon name="thread" />
            Same {name}
          </button>
        ))}
        <button onClick={() => copy(entry.line, 'Line')}>
          <Icon name="copy" />
          Copy line
        </button>
        <button onClick={() => copy(link(), 'Link')}>
          <Icon name="link" />
          Copy link
        </button>
        <span class="quiet">
          {clock(at, utc.value).date} {clock(at, utc.value).time}, {ago(at)}
        </span>
      </div>
      {(message.length > 140 || message.includes('\n')) && <pre class="message">{message}</pre>}
      <div class="tables">
        {pairs.length > 0 && <Table title="In the line" entry={entry} pairs={pairs} parser={parser} />}
        <Table title="Metadata" entry={entry} pairs={Object.entries(entry.fields)} />
        <Table title="Stream" entry={entry} pairs={Object.entries(entry.stream)} isLabel />
      </div>
    </div>
  )
}

function Table(props: {
  title: string
  entry: Entry
  pairs: [string, string][]
  isLabel?: boolean
  parser?: string
}) {
  const { title, pairs, isLabel = false, parser } = props
  if (!pairs.length) return null
  const by = (condition: Pick<Condition, 'name' | 'value' | 'without'>) =>
    show({ query: filterBy(query.value, { ...condition, isLabel, parser }) })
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
                title={`Only ${name} = ${value}`}
                aria-label={`Only lines with ${name} ${value}`}
                onClick={() => by({ name, value })}
              >
                <Icon name="only" />
              </button>
              <button
                title={`Without ${name} = ${value}`}
                aria-label={`Lines without ${name} ${value}`}
                onClick={() => by({ name, value, without: true })}
              >
                <Icon name="without" />
              </button>
              <button
                title={`${name} as a column`}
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
