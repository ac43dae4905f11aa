/** The executed plan of the current query: its steps, and why cheaper steps were rejected. */

import type { ComponentChildren } from 'preact'
import { type Plan, explainLogs } from './api'
import { formatCount } from './histogram'
import { useLoad } from './load'
import { Failure } from './report'
import { query, showsPlan, view } from './state'
import { formatBytes } from './status'
import { resolveRange } from './time'

/** The default limit of `skald query`, so that both show the same plan. */
const LINE_LIMIT = 100

/** Shows `children` below the enclosing `.legend`, if the View menu asks for the plan. */
export const PlanDisclosure = ({ children }: { children: ComponentChildren }) =>
  showsPlan.value ? (
    <section class="plan" aria-label="Query plan" tabIndex={0}>
      {children}
    </section>
  ) : null

/** Runs the current log query again, because the endpoint that the log list uses returns no plan. */
export function LogPlan() {
  const { range } = view.value
  const { value, error, isLoading } = useLoad(
    (abort) =>
      explainLogs({ query: query.value, ...resolveRange(range), limit: LINE_LIMIT, direction: 'backward' }, abort),
    [query.value, range],
  )
  if (error) return <Failure name="Query plan" error={error} />
  if (!value || isLoading) return <p role="status">Running the query…</p>
  return <PlanTables plan={value} caption={`Steps to find the newest ${LINE_LIMIT} lines`} />
}

const formatMillis = (seconds: number) => `${(seconds * 1000).toFixed(1)} ms`

/** Most steps report only some of the numbers, so a zero is shown as a dash. */
const numberCell = (value: number, format = formatCount) => <td class="number">{value ? format(value) : '–'}</td>

export function PlanTables({ plan, caption }: { plan: Plan; caption: string }) {
  return (
    <>
      <table>
        <caption>{caption}</caption>
        <thead>
          <tr>
            <th>Step</th>
            {['Blocks', 'Pages', 'Rows', 'Bytes', 'Time'].map((name) => (
              <th key={name} class="number">
                {name}
              </th>
            ))}
          </tr>
        </thead>
        <tbody>
          {plan.steps.map(({ step, blocks, pages, rows, bytes, seconds }) => (
            <tr key={step}>
              <th scope="row">{step}</th>
              {numberCell(blocks)}
              {numberCell(pages)}
              {numberCell(rows)}
              {numberCell(bytes, formatBytes)}
              {numberCell(seconds, formatMillis)}
            </tr>
          ))}
        </tbody>
      </table>
      {plan.rejections.length > 0 && (
        <table>
          <caption>Cheaper steps that were rejected</caption>
          <thead>
            <tr>
              <th>Step</th>
              <th class="number">Blocks</th>
              <th>Reason</th>
            </tr>
          </thead>
          <tbody>
            {plan.rejections.map(({ step, reason, blocks }) => (
              <tr key={`${step} ${reason}`}>
                <th scope="row">{step}</th>
                {numberCell(blocks)}
                <td>{reason}</td>
              </tr>
            ))}
          </tbody>
        </table>
      )}
    </>
  )
}
