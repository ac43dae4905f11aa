/** Cost tab: stored bytes by service and pattern, and the rules that would save them. */

import { useSignal } from '@preact/signals'
import type { ComponentChildren } from 'preact'
import * as api from './api'
import { formatCount } from './histogram'
import { Icon } from './icons'
import { useLoad } from './load'
import { extractSelector, matchAllSelector, parseLevel } from './logql'
import { Failure, Nothing, PatternText, Pending, Warnings, formatShare, useReport } from './report'
import { copyToClipboard, navigate, query, view } from './state'
import { formatBytes } from './status'

/** The response of `/api/v1/cost`. See docs/cost.md. */
interface Report extends Size {
  by: string
  total_groups: number
  groups: Group[]
  detail: (Group & { total_patterns: number; patterns: Pattern[]; savings: Saving[] }) | null
  warnings: string[]
}

interface Size {
  lines: number
  raw_bytes: number
  stored_bytes: number
  estimated_bytes: number
}

interface Group extends Size {
  value: string
  query: string
}

interface Pattern extends Size {
  pattern: string
  query: string
  level: string
  savings: Saving[]
}

interface Saving {
  action: 'drop' | 'sampling' | 'retention'
  description: string
  saved_bytes: number
  snippet: string
  cautions: string[]
}

const SERVICE_NAME = 'service_name'

const groupName = ({ value }: Group, by: string) => value || `(no ${by})`

export function Cost() {
  const by = useSignal(SERVICE_NAME)
  const chosen = useSignal('')
  const selector = extractSelector(query.value)
  // The ranking scans no lines, so it is requested separately and shown first.
  const streams = { query: selector === matchAllSelector.value ? '' : selector, by: by.value }
  const { report, error, span } = useReport<Report>('api/v1/cost', () => ({ ...streams, patterns: 0 }), [by.value])
  const labels = useLoad((abort) => api.labelNames(span.start, span.end, abort), [view.value.range])
  const labelNames = labels.value?.filter((name) => !name.startsWith('__')) ?? []

  if (!report) return <Pending name="Cost" error={error} />
  if (!report.groups.length) return <Nothing text="No logs in this time range." warnings={report.warnings} />
  const [largest] = report.groups
  const group = report.groups.find(({ query }) => query === chosen.value) ?? largest
  return (
    <div class="cost">
      <section aria-label="Stored bytes">
        <h2>
          {groupName(largest, report.by)} stores the most: {formatShare(largest.stored_bytes, report.stored_bytes)}{' '}
          of {formatBytes(report.stored_bytes)}
        </h2>
        <p class="muted">
          Compressed size of the logs in this time range, by{' '}
          <select
            aria-label="Group by"
            value={by.value}
            onChange={(event) => (by.value = event.currentTarget.value)}
          >
            {[...new Set([SERVICE_NAME, by.value, ...labelNames])].map((name) => (
              <option key={name}>{name}</option>
            ))}
          </select>
          {query.value.trim() !== selector && ' Only the stream selector of the search applies.'}
        </p>
        <Failure name="Labels to group by" {...labels} />
        <Warnings warnings={report.warnings} />
        <SizeTable
          name={report.by === SERVICE_NAME ? 'Service' : report.by}
          omitted={report.total_groups - report.groups.length}
        >
          {report.groups.map((row) => (
            <SizeRow
              key={row.query}
              size={row}
              total={report}
              isChosen={row === group}
              onChoose={() => (chosen.value = row.query)}
            >
              {groupName(row, report.by)}
            </SizeRow>
          ))}
        </SizeTable>
        {report.estimated_bytes > 0 && (
          <p class="muted">≈ includes an estimate for lines that are not flushed to storage yet.</p>
        )}
      </section>
      <Detail key={group.query} params={{ ...streams, ...span }} group={group} shown={report} />
    </div>
  )
}

/** The patterns of one group, and the savings for the chosen pattern and for the group. */
function Detail({ params, group, shown }: { params: api.QueryParams; group: Group; shown: Report }) {
  const { report, error } = useReport<Report>(
    'api/v1/cost',
    () => ({ ...params, group: group.query, patterns: 8, limit: 1 }),
    [],
  )
  const chosen = useSignal(0)
  const [name, detail] = [groupName(group, shown.by), report?.detail]
  const pattern = detail?.patterns[chosen.value]
  return (
    <section aria-label="Patterns and savings">
      <h2>What {name} stores</h2>
      {error ? (
        <Failure error={error} />
      ) : (
        <p class="muted">{report ? 'Sizes by pattern are estimated from a sample.' : 'Finding patterns…'}</p>
      )}
      <Warnings warnings={report?.warnings.filter((text) => !shown.warnings.includes(text)) ?? []} />
      {detail && (
        <>
          <SizeTable name="Pattern" omitted={detail.total_patterns - detail.patterns.length}>
            {detail.patterns.map((row, index) => (
              <SizeRow
                key={row.query}
                size={row}
                total={detail}
                isChosen={row === pattern}
                onChoose={() => (chosen.value = index)}
              >
                <code class={`is-${parseLevel(row.level)}`} title={row.pattern}>
                  <PatternText pattern={row.pattern} level={parseLevel(row.level)} />
                </code>
              </SizeRow>
            ))}
          </SizeTable>
          {pattern && <Savings title="Save on this pattern" query={pattern.query} savings={pattern.savings} />}
          <Savings title={`Save on all of ${name}`} query={detail.query} savings={detail.savings} />
        </>
      )}
    </section>
  )
}

function SizeTable({ name, omitted, children }: { name: string; omitted: number; children: ComponentChildren }) {
  return (
    <div class="sizes">
      <table>
        <thead>
          <tr>
            <th>{name}</th>
            {['Stored', 'Share', 'Raw', 'Lines'].map((header) => (
              <th key={header} class="number">
                {header}
              </th>
            ))}
          </tr>
        </thead>
        <tbody>{children}</tbody>
      </table>
      {omitted > 0 && <p class="muted">and {formatCount(omitted)} smaller</p>}
    </div>
  )
}

interface SizeRowProps {
  size: Size
  total: Size
  isChosen: boolean
  onChoose: () => void
  children: ComponentChildren
}

function SizeRow({ size, total, isChosen, onChoose, children }: SizeRowProps) {
  const share = formatShare(size.stored_bytes, total.stored_bytes)
  return (
    <tr class={isChosen ? 'chosen' : ''} onClick={onChoose}>
      <td>
        <button aria-pressed={isChosen}>{children}</button>
        <span class="share" style={{ width: share.replace('<', '') }} />
      </td>
      <td class="number">
        <b>
          {size.estimated_bytes > 0 && '≈ '}
          {formatBytes(size.stored_bytes)}
        </b>
      </td>
      <td class="number">{share}</td>
      <td class="number">{formatBytes(size.raw_bytes)}</td>
      <td class="number">{formatCount(size.lines)}</td>
    </tr>
  )
}

function Savings({ title, query, savings }: { title: string; query: string; savings: Saving[] }) {
  return (
    <section aria-label={title}>
      <div class="heading">
        <h3>{title}</h3>
        <button class="link" onClick={() => navigate({ query, tab: 'lines' })}>
          Show lines
        </button>
      </div>
      {!savings.length && <p class="muted">No rule can select these lines.</p>}
      {savings.map(({ action, description, saved_bytes, snippet, cautions }) => (
        <div key={description} class="saving">
          <div class="heading">
            <p>
              <b>{description}.</b> {saved_bytes > 0 && `Saves about ${formatBytes(saved_bytes)}. `}
              <span class="muted">Add to the server's configuration.</span>
            </p>
            <button class="link" onClick={() => copyToClipboard(snippet, 'Snippet')}>
              <Icon name="copy" />
              Copy {action} rule
            </button>
          </div>
          {cautions.map((text) => (
            <p key={text} class="caution">
              {text}
            </p>
          ))}
          <pre>{snippet}</pre>
        </div>
      ))}
    </section>
  )
}
