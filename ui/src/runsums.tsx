/** Failures, hangs and GPU hours by node, owner or category, from `/api/v1/runs/summary`. */

import { useSignal } from '@preact/signals'
import { formatHours } from './diagnosis'
import { formatCount } from './histogram'
import { Pending, Warnings, formatShare, useReport } from './report'
import { categoryName } from './runtable'

interface Totals {
  runs: number
  failed: number
  hung: number
  /** The runs whose GPU hours are unknown. */
  unmetered: number
  gpu_hours: number
  lost_gpu_hours: number
  hung_gpu_hours: number
}

interface Group extends Totals {
  name: string
  suspicion: { is_suspect: boolean; failures: number; expected: number; sources: number } | null
}

interface Summary {
  totals: Totals
  groups: Group[]
  warnings: string[]
}

const PAGE_ROWS = 200

/** `by` is the key that identifies runs, and `onOpen` gets the name of a group. */
export function RunSums({ groupBy, by, onOpen }: { groupBy: string; by: string; onOpen: (name: string) => void }) {
  const maxRows = useSignal(PAGE_ROWS)
  const { report, error } = useReport<Summary>('api/v1/runs/summary', () => ({ group_by: groupBy, by }), [
    groupBy,
    by,
  ])
  if (!report) return <Pending error={error} />

  const { totals, groups } = report
  if (!totals.runs) return <p class="empty">No runs in this time range.</p>

  const hours = (group: Totals, value: number) => (group.unmetered < group.runs ? formatHours(value) : '–')
  return (
    <div class="run-list">
      <Warnings warnings={report.warnings} />
      <p class="run-totals">
        {totals.unmetered < totals.runs && (
          <>
            <b>
              {formatHours(totals.lost_gpu_hours)} of {formatHours(totals.gpu_hours)} GPU hours (
              {formatShare(totals.lost_gpu_hours, totals.gpu_hours)}) were lost.
            </b>{' '}
            Lost are all hours of a failed run, and those since a hang began.{' '}
          </>
        )}
        {totals.unmetered > 0 && `No scheduler told the GPU hours of ${formatCount(totals.unmetered)} of the runs.`}
      </p>
      <table aria-label={`Runs by ${groupBy}`}>
        <thead>
          <tr>
            <th>{groupBy[0].toUpperCase() + groupBy.slice(1)}</th>
            <th class="number">Runs</th>
            <th class="number">Failed</th>
            <th class="number">Hung</th>
            <th class="number optional">GPU hours</th>
            <th class="number">Lost</th>
            <th class="number optional">In hangs</th>
          </tr>
        </thead>
        <tbody>
          {groups.slice(0, maxRows.value).map((group) => (
            <tr key={group.name}>
              <td class="run-group">
                {group.name ? (
                  <button class="link" title="List these runs" onClick={() => onOpen(group.name)}>
                    {groupBy === 'category' ? categoryName(group.name) : group.name}
                  </button>
                ) : (
                  <span class="muted">not known</span>
                )}
                {group.suspicion?.is_suspect && (
                  <span>
                    {' '}
                    <b class="run-status is-failed">suspect</b> {group.suspicion.failures} failures of{' '}
                    {group.suspicion.sources} owners or programs, where {group.suspicion.expected.toFixed(1)} were
                    expected
                  </span>
                )}
              </td>
              <td class="number">{formatCount(group.runs)}</td>
              <td class="number">{formatCount(group.failed)}</td>
              <td class="number">{formatCount(group.hung)}</td>
              <td class="number optional">{hours(group, group.gpu_hours)}</td>
              <td class="number">{hours(group, group.lost_gpu_hours)}</td>
              <td class="number optional">{hours(group, group.hung_gpu_hours)}</td>
            </tr>
          ))}
        </tbody>
      </table>
      {groups.length > maxRows.value && (
        <button class="link more-runs" onClick={() => (maxRows.value = Infinity)}>
          Show {formatCount(groups.length - maxRows.value)} more
        </button>
      )}
    </div>
  )
}
