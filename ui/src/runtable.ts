/** Filters, sorts and groups the rows of the Runs page. */

import type { Run } from './diagnosis'

/** From worst to best. */
export const STATUSES = [
  'failed',
  'diverged',
  'stalled',
  'lost',
  'waiting',
  'retrying',
  'running',
  'cancelled',
  'stopped',
  'succeeded',
  'unknown',
]
export const PROBLEMS = STATUSES.slice(0, 3)

/** The signatures of runs that hung before they ended. */
const HANGS = ['the run hung', 'a rank went silent']

const MAX_SETTING_COLUMNS = 3
const COMMON_SETTINGS = /batch.?size|^lr$|learning.rate/i

export type SortValue = string | number | null | undefined

export const categoryName = (category: string) => category.replaceAll('_', ' ')

/** Returns the cause, or if the run has none and is held up, its platform's reason for that. */
export function causeOrReason({ cause, status, platform }: Run): string {
  if (cause || !platform || !['waiting', 'retrying'].includes(status)) return cause
  return [platform.reason, platform.message].filter(Boolean).join(': ')
}

/** Returns the groups of the server's summaries that `run` is in. The empty name stands for an unknown one. */
export function groupNames(run: Run): Record<string, string[]> {
  const hasHung = run.status === 'stalled' || HANGS.includes(run.signature)
  const ending = run.category ?? (run.status === 'unknown' ? '' : run.status)
  const nodes = [...new Set([...run.nodes, ...run.failed_nodes])]
  return { node: nodes.length ? nodes : [''], owner: [run.owner], category: [hasHung ? 'hang' : ending] }
}

/** Returns true if each word of `search` is in the run's name, aliases, outcome, causes, owner, service or path, or is a group or setting as `name=value`. */
export function matchesSearch(run: Run, search: string): boolean {
  const words = search.toLowerCase().split(/\s+/).filter(Boolean)
  if (!words.length) return true
  const text = [
    run.id,
    ...(run.aliases ?? []),
    run.status,
    categoryName(run.category ?? ''),
    run.cause,
    ...(run.executions ?? []).map(({ cause }) => cause),
    run.owner,
    run.job_name,
    run.platform?.reason,
    run.platform?.schedule,
    run.service,
    run.files[0],
  ]
    .join(' ')
    .toLowerCase()
  const groups = Object.entries(groupNames(run)).flatMap(([key, names]) => names.map((name) => [key, name]))
  const hasSetting = (word: string) =>
    [...Object.entries(run.settings), ...groups].some((pair) => pair.join('=').toLowerCase() === word)
  return words.every((word) => text.includes(word) || (word.includes('=') && hasSetting(word)))
}

const collator = new Intl.Collator('en', { numeric: true })

/** `direction` is 1 or -1. Runs without a value come last either way. */
export function sortRuns(runs: Run[], value: (run: Run) => SortValue, direction: number): Run[] {
  return runs.toSorted((first, second) => {
    const a = value(first)
    const b = value(second)
    if (a == null || b == null) return Number(a == null) - Number(b == null)
    const difference = Number(a) - Number(b)
    return direction * (Number.isNaN(difference) ? collator.compare(String(a), String(b)) : difference)
  })
}

/** Returns the runs by `key`, the largest group first. A run with several keys is in several groups. */
export function groupRuns(runs: Run[], key: (run: Run) => string | string[]): [string, Run[]][] {
  const groups = new Map<string, Run[]>()
  for (const run of runs) {
    for (const name of [key(run)].flat()) {
      if (!groups.has(name)) groups.set(name, [])
      groups.get(name)!.push(run)
    }
  }
  return [...groups].sort(([, a], [, b]) => b.length - a.length)
}

/** Returns the settings that best tell `runs` apart. At least a third of the runs have each. */
export function differingSettings(runs: Run[]): string[] {
  const counts = new Map<string, number>()
  for (const { settings } of runs)
    for (const name of Object.keys(settings)) counts.set(name, (counts.get(name) ?? 0) + 1)

  const names = [...counts.keys()].filter((name) => counts.get(name)! * 3 >= runs.length)
  names.sort(
    (a, b) => Number(COMMON_SETTINGS.test(b)) - Number(COMMON_SETTINGS.test(a)) || counts.get(b)! - counts.get(a)!,
  )

  const seen = new Set<string>()
  const isInformative = (name: string) => {
    const values = runs.map(({ settings }) => settings[name])
    const column = values.join('\n')
    const isNew = !seen.has(column)
    seen.add(column)
    return isNew && new Set(values.filter(Boolean)).size > 1
  }
  return names.filter(isInformative).slice(0, MAX_SETTING_COLUMNS)
}

const folder = ({ files }: Run) => files[0]?.replace(/\/(run_id=.*|[^/]*)$/, '')

/** Returns the run of the same service, folder and schedule to compare `run` with: a successful one if possible, and an earlier one. */
export function findBaseline(run: Run, runs: Run[]): Run | undefined {
  const family = (member: Run) => [member.service, folder(member), member.platform?.schedule].join('\n')
  const others = runs.filter((other) => other.id !== run.id && family(other) === family(run))
  const distance = (other: Run) =>
    (other.status === 'succeeded' ? 0 : PROBLEMS.includes(other.status) ? 4 : 2) +
    Number(Date.parse(other.first) > Date.parse(run.first))
  return others.sort((a, b) => distance(a) - distance(b))[0]
}
