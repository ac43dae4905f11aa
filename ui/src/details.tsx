/** Details of an expanded log line: its fields and the actions on it. */

import { type Entry, get, queryLogs } from './api'
import { type EntryField, entryFields } from './clicks'
import { categorize, showContext } from './context'
import { Icon, type IconName } from './icons'
import { correlationIds, parseEntry } from './line'
import { WebLink } from './link'
import { useAction, useLoad } from './load'
import { matchAllSelector, quote } from './logql'
import { LogText } from './logtext'
import { encodeMeasure, parseQuantity } from './numbers'
import { Failure } from './report'
import { RunOfLine } from './runlink'
import { copyToClipboard, navigate, search, toggleColumn, utc, view, viewToUrl } from './state'
import { plainText } from './terminal'
import { isRunId, sameIdSearch } from './terms'
import { SECOND, dateTimeParts, formatAgo, now, resolveRange } from './time'
import { translate } from './translation'

/** How far before and after a line the other lines of its request and of its run are looked for. */
const REQUEST_MARGIN = 86400n * SECOND
const RUN_MARGIN = 7n * 86400n * SECOND
/** An ID that was logged this recently may get more lines. */
const ONGOING_MARGIN = 300n * SECOND
const MAX_LINKS = 5

/** Shows the lines of all streams that have an ID, oldest first, in the time range from the first of them to the last. */
async function followId(entry: Entry, name: string, value: string) {
  const origin = view.value
  const text = sameIdSearch(name, value) ?? `${matchAllSelector.value} |= field(${quote(`${name}=${value}`)})`
  const at = BigInt(entry.ts)
  const margin = isRunId(name) ? RUN_MARGIN : REQUEST_MARGIN
  const { start, end } = resolveRange(origin.range)
  const span = { start: start < at - margin ? start : at - margin, end: end > at + margin ? end : at + margin }

  const { query } = await translate(text, span)
  // Where a search fails, the whole span is shown, and the Lines tab reports the error.
  const findEnd = (direction: 'forward' | 'backward', fallback: bigint) =>
    queryLogs({ query, ...span, limit: 1, direction }).then(
      ([found]) => BigInt((found ?? entry).ts),
      () => fallback,
    )
  const [first, last] = await Promise.all([findEnd('forward', span.start), findEnd('backward', span.end)])
  if (view.value !== origin) return

  const range = { from: String(first), to: last > now() - ONGOING_MARGIN ? 'now' : String(last + 1n) }
  navigate({ query: text, tab: 'lines', range, order: 'oldest', at: entry.ts })
}

/** Links to the other tools that `server.ui_field_links` names for the fields of a line. */
function FieldLinks({ fields }: { fields: EntryField[] }) {
  const settings = useLoad((abort) => get<{ field_links: Record<string, string> }>('ui/settings', abort), [])
  const links = Object.entries(settings.value?.field_links ?? {}).flatMap(([linked, template]) => {
    const field = fields.find(({ key, name, value }) => value && (key === linked || name === linked))
    return field
      ? [{ linked, url: template.replaceAll('{value}', encodeURIComponent(field.value.replace(/\p{Cs}/gu, ''))) }]
      : []
  })
  return (
    <>
      <Failure name="Links to other tools" {...settings} />
      {links.map(({ linked, url }) => (
        <a key={linked} href={url} target="_blank" rel="noopener noreferrer" title={url}>
          <Icon name="external" />
          Open {linked} in {url.split('/')[2]}
        </a>
      ))}
    </>
  )
}

/** Links to the web pages that a line names. */
function LineLinks({ line }: { line: string }) {
  // JSON may escape slashes and ampersands.
  const text = plainText(line).replaceAll('\\/', '/').replaceAll('\\u0026', '&')
  const found = text.match(/\bhttps?:\/\/[^\s"'`<>\\()]{1,2000}/g) ?? []
  const urls = new Set(found.map((url) => url.replace(/[.,;:!?\]}]+$/, '')))
  const page = (url: string) => {
    const path = url.replace(/^.*?\/\/[^/]*/, '') || '/'
    return path.length > 40 ? `${path.slice(0, 39)}…` : path
  }
  return (
    <>
      {[...urls].slice(0, MAX_LINKS).map((url) => (
        <WebLink key={url} url={url} name={page(url)} />
      ))}
    </>
  )
}

export function Details(props: { entry: Entry }) {
  const categorized = useLoad(() => categorize(props.entry), [])
  const entry = categorized.value ?? props.entry
  const { message, parser } = parseEntry(entry)
  const { parsed, metadata, labels } = entryFields(entry, search.value)
  const at = BigInt(entry.ts)
  const lookup = useAction()
  const permalink = () => {
    const range = { from: String(at - 1800n * SECOND), to: String(at + 1800n * SECOND) }
    return location.origin + viewToUrl({ ...view.value, range, at: entry.ts, tab: 'lines', sort: '' })
  }
  return (
    <div class="details">
      <div class="actions">
        <button onClick={() => showContext(entry)}>
          <Icon name="context" />
          Show context
        </button>
        {correlationIds(entry).map(({ name, value }) => (
          <button key={name} onClick={() => lookup.run(() => followId(entry, name, value))} title={value}>
            <Icon name="correlate" />
            Same {name}
          </button>
        ))}
        <FieldLinks fields={[...metadata, ...parsed, ...labels]} />
        <button onClick={() => copyToClipboard(entry.line, 'Line')}>
          <Icon name="copy" />
          Copy line
        </button>
        <button onClick={() => copyToClipboard(permalink(), 'Link')}>
          <Icon name="link" />
          Copy link
        </button>
        <LineLinks line={entry.line} />
        {/* It comes last, so that no button moves when it appears. */}
        <RunOfLine entry={entry} />
        {lookup.isRunning && <span role="status">Searching…</span>}
        <span class="muted">
          {dateTimeParts(at, utc.value).date} {dateTimeParts(at, utc.value).time}, {formatAgo(at)}
        </span>
      </div>
      <Failure name="Lines with this ID" error={lookup.error} />
      <Failure name="Which fields are labels" {...categorized} />
      {!parser && (message.length > 80 || /[\n\r]./.test(message)) && (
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
        {fields.map(({ key, name, value, parser, filter }, i) => {
          const unit = parseQuantity(value)?.unit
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
                {unit &&
                  tool('chart', `Chart ${spokenName}`, () =>
                    navigate({ tab: 'chart', measure: encodeMeasure({ name, parser, unit }) }),
                  )}
              </dd>
            </div>
          )
        })}
      </dl>
    </section>
  )
}
