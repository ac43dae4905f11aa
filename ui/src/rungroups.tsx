/** The groups of the Runs page. Those by node, owner or category have the sums of `/api/v1/runs/summary`. */

import type { ComponentChildren } from 'preact'
import { type Run, formatHours } from './diagnosis'
import { formatCount } from './histogram'
import { formatShare } from './report'
import { Outcome } from './outcome'
import { PROBLEMS, categoryName, groupNames, groupRuns } from './runtable'

export interface Group {
  key: string
  /** Its runs among the listed ones. */
  members: Run[]
  /** The number of its runs in the time range, if the server has counted them. */
  total?: number
  title: ComponentChildren
}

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

interface Sums extends Totals {
  name: string
  suspicion: { is_suspect: boolean; failures: number; expected: number; sources: number } | null
}

export interface Summary {
  group_by: string
  totals: Totals
  /** The worst first. */
  groups: Sums[]
  warnings: string[]
}

/** Problems come first. */
export function groupByCause(runs: Run[]): Group[] {
  const isHarmless = ({ members }: Group) => Number(!PROBLEMS.includes(members[0].status))
  return groupRuns(runs, ({ status, category, signature }) => `${status} ${category} ${signature}`)
    .map(([key, members]) => ({ key, members, title: <Outcome run={members[0]} text={members[0].signature} /> }))
    .sort((a, b) => isHarmless(a) - isHarmless(b))
}

/** Returns the groups of `summary` in its order, and then those that only `runs` have, because they are newer. */
export function groupAsSummary(runs: Run[], { group_by: by, groups }: Summary): Group[] {
  const members = new Map(groupRuns(runs, (run) => groupNames(run)[by]))
  const sumsByName = new Map(groups.map((sums) => [sums.name, sums]))
  return [...new Set([...sumsByName.keys(), ...members.keys()])].map((key) => {
    const sums = sumsByName.get(key)
    const title = (
      <span>
        <b>{(by === 'category' ? categoryName(key) : key) || `${by} not known`}</b> {sums && <Losses {...sums} />}
      </span>
    )
    return { key, members: members.get(key) ?? [], total: sums?.runs, title }
  })
}

function Losses({ suspicion, failed, hung, gpu_hours, lost_gpu_hours, hung_gpu_hours }: Sums) {
  const parts = [
    failed && `${formatCount(failed)} failed`,
    hung && `${formatCount(hung)} hung`,
    gpu_hours && `${formatHours(lost_gpu_hours)} of ${formatHours(gpu_hours)} GPU hours lost`,
    hung_gpu_hours && `${formatHours(hung_gpu_hours)} in hangs`,
  ]
  return (
    <>
      {suspicion?.is_suspect && (
        <>
          <b class="run-status is-failed">suspect</b> {suspicion.failures} distinct failures of {suspicion.sources}{' '}
          owners or programs, where {suspicion.expected.toFixed(1)} were expected.{' '}
        </>
      )}
      <span class="muted">{parts.filter(Boolean).join(' · ')}</span>
    </>
  )
}

export function LostHours({ gpu_hours: hours, lost_gpu_hours: lost, unmetered }: Totals) {
  if (!hours) return null
  return (
    <p class="run-totals">
      <b>
        {formatHours(lost)} of {formatHours(hours)} GPU hours ({formatShare(lost, hours)}) were lost.
      </b>{' '}
      Lost are all hours of a failed run, and those since a hang began.{' '}
      {unmetered > 0 && `No scheduler told the GPU hours of ${formatCount(unmetered)} of the runs.`}
    </p>
  )
}
