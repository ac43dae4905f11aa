/** What the page shows. All of it is in the address, so a link or the back button leads to exactly the same view. */

import { computed, effect, signal } from '@preact/signals'
import { meant, parse } from './logql'
import { isLive, type Range } from './time'

export type Tab = 'lines' | 'patterns' | 'runs' | 'store'

export interface View {
  /** The query as it was typed; empty shows everything. */
  query: string
  range: Range
  /** The time of the line that the view is about. */
  at: string
  tab: Tab
  /** The field by which the bars are divided, with its parser behind a dot if it has one; empty means the level. */
  by: string
}

function read(): View {
  const parameters = new URLSearchParams(location.search)
  const get = (name: string, or: string) => parameters.get(name) ?? or
  return {
    query: get('query', ''),
    range: { from: get('from', 'now-1h'), to: get('to', 'now') },
    at: get('at', ''),
    tab: get('tab', 'lines') as Tab,
    by: get('by', ''),
  }
}

export function address({ query, range, at, tab, by }: View): string {
  const parameters = new URLSearchParams()
  if (query) parameters.set('query', query)
  if (range.from !== 'now-1h' || range.to !== 'now') {
    parameters.set('from', range.from)
    parameters.set('to', range.to)
  }
  if (at) parameters.set('at', at)
  if (tab !== 'lines') parameters.set('tab', tab)
  if (by) parameters.set('by', by)
  const text = parameters.toString()
  return location.pathname + (text && `?${text}`)
}

export const view = signal<View>(read())
addEventListener('popstate', () => (view.value = read()))

/** Counts up when the same view shall be asked for again. */
export const runs = signal(0)

/** Shows another view, and remembers the one before for the back button. */
export function show(change: Partial<View>) {
  const next = { ...view.value, at: '', ...change }
  if (address(next) === address(view.value)) runs.value++
  else history.pushState(null, '', address(next))
  view.value = next
  if (isPhone()) showFields.value = false
}

/** The query as the API gets it. */
export const query = computed(() => meant(view.value.query))
/** Words have no numbers, and need not be parsed before the first lines. */
export const isMetric = computed(() => query.value === view.value.query.trim() && parse(query.value).isMetric)

function setting<T extends string | boolean>(name: string, or: T) {
  const stored = localStorage.getItem(name)
  const value = signal<T>((stored === null ? or : typeof or === 'boolean' ? stored === 'true' : stored) as T)
  effect(() => localStorage.setItem(name, String(value.value)))
  return value
}

export const wrap = setting<boolean>('wrap', false)
export const utc = setting<boolean>('utc', false)
export const oldestFirst = setting<boolean>('oldestFirst', false)
export const raw = setting<boolean>('raw', false)
export const relative = setting<boolean>('relative', false)
const isPhone = () => innerWidth <= 700
/** On a phone the fields cover the lines, so they are open only while somebody chooses one. */
export const showFields = isPhone() ? signal(false) : setting<boolean>('showFields', true)
export const theme = setting<string>('theme', 'auto')
effect(() => {
  document.documentElement.dataset.theme = theme.value
})

/** Fields that stand before the line, as columns. */
export const columns = signal<string[]>(JSON.parse(localStorage.getItem('columns') ?? '[]'))
effect(() => localStorage.setItem('columns', JSON.stringify(columns.value)))

export function toggleColumn(name: string) {
  columns.value = columns.value.includes(name)
    ? columns.value.filter((other) => other !== name)
    : [...columns.value, name]
}

/** True while new lines are added as they come in. */
export const following = signal(isLive(view.value.range) && !view.value.at)

/** Resolves when what has been rendered is on the screen. */
export const painted = () => new Promise<void>((done) => requestAnimationFrame(() => setTimeout(done)))

/** The newest message for the user, which goes away by itself. */
export const notice = signal('')
let noticeEnds = 0
export function tell(text: string) {
  notice.value = text
  clearTimeout(noticeEnds)
  noticeEnds = window.setTimeout(() => (notice.value = ''), 2500)
}

export async function copy(text: string, what: string) {
  try {
    await navigator.clipboard.writeText(text)
  } catch {
    // Browsers have a clipboard only for https and localhost.
    const area = document.createElement('textarea')
    area.value = text
    document.body.append(area)
    area.select()
    document.execCommand('copy')
    area.remove()
  }
  tell(`${what} copied`)
}
