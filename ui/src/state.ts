/**
 * Shared UI state. The view is encoded in the URL, so links and browser history restore it exactly. Display
 * preferences are persisted in `localStorage`.
 */

import { computed, effect, signal } from '@preact/signals'
import { offline, tenant } from './api'
import { matchAllSelector, parseQuery } from './logql'
import { type TimeRange, isLive } from './time'
import { type Translation, isObviousLogQL, translate } from './translation'

/** Values of the `tab` URL parameter. */
const TAB_NAMES = ['lines', 'patterns', 'compare', 'runs', 'cost', 'alerts', 'status'] as const
export type Tab = (typeof TAB_NAMES)[number]

/** Parses the `tab` URL parameter. `store` is an alias of `status`. */
const parseTab = (name: string): Tab =>
  (name === 'store' ? 'status' : TAB_NAMES.find((tab) => tab === name)) ?? 'lines'

export interface View {
  /** Raw text of the search field. Empty matches all logs. */
  query: string
  range: TimeRange
  /** Timestamp of the entry to scroll to and highlight, or empty. */
  at: string
  /** The runs whose curves are charted, each as `key=ID`. */
  charted: string[]
  /** What the Runs tab adds up by, such as `node`. Empty lists the runs. */
  sums: string
  /** The field and the horizontal axis of the curves of runs. Empty selects the server's default. */
  field: string
  x: string
  /** `log` for a logarithmic vertical axis in charts, or empty. */
  scale: string
  tab: Tab
  /** Field that groups the histogram, as `name` or `name.parser`. Empty groups by level. */
  by: string
  /** The query and time bounds that the Compare tab compares with. Each is empty for its default. */
  baseline: string
  baselineFrom: string
  baselineTo: string
}

export const NO_BASELINE = { baseline: '', baselineFrom: '', baselineTo: '' }

function viewFromUrl(): View {
  const params = new URLSearchParams(location.search)
  const get = (name: string, fallback: string) => params.get(name) ?? fallback
  return {
    query: get('query', ''),
    range: { from: get('from', 'now-1h'), to: get('to', 'now') },
    charted: params.getAll('chart'),
    sums: get('sums', ''),
    field: get('field', ''),
    x: get('x', ''),
    scale: get('scale', ''),
    at: get('at', ''),
    tab: parseTab(get('tab', '')),
    by: get('by', ''),
    baseline: get('baseline', ''),
    baselineFrom: get('baseline_from', ''),
    baselineTo: get('baseline_to', ''),
  }
}

export function viewToUrl({
  query,
  range,
  charted,
  sums,
  field,
  x,
  scale,
  at,
  tab,
  by,
  baseline,
  baselineFrom,
  baselineTo,
}: View): string {
  const params = new URLSearchParams()
  if (query) params.set('query', query)
  if (range.from !== 'now-1h' || range.to !== 'now') {
    params.set('from', range.from)
    params.set('to', range.to)
  }
  for (const run of charted) params.append('chart', run)
  for (const [name, value] of Object.entries({ sums, field, x, scale })) if (value) params.set(name, value)
  if (at) params.set('at', at)
  if (tab !== 'lines') params.set('tab', tab)
  if (by) params.set('by', by)
  if (baseline) params.set('baseline', baseline)
  if (baselineFrom) params.set('baseline_from', baselineFrom)
  if (baselineTo) params.set('baseline_to', baselineTo)
  const search = params.toString()
  return location.pathname + (search && `?${search}`)
}

export const view = signal<View>(viewFromUrl())
addEventListener('popstate', () => (view.value = viewFromUrl()))

/** Incremented to reload the current view. */
export const refreshCount = signal(0)

/** Returns the view after `change`. A baseline does not outlive the selection that it was chosen for. */
export function changedView(change: Partial<View>): View {
  const isOtherSelection = change.query !== undefined && change.tab !== undefined
  const reset = isOtherSelection ? NO_BASELINE : change.range ? { baselineFrom: '', baselineTo: '' } : {}
  return { ...view.value, at: '', ...reset, ...change }
}

/** Applies `change` to the view and pushes a history entry. Reloads the view if the URL does not change. */
export function navigate(change: Partial<View>) {
  const next = changedView(change)
  if (viewToUrl(next) === viewToUrl(view.value)) refreshCount.value++
  else history.pushState(null, '', viewToUrl(next))
  view.value = next
  if (isMobile()) showFields.value = false
}

const searchText = computed(() => view.value.query.trim())
/** The latest translation of a search. It is outdated while its text differs from that of the view. */
export const translation = signal<Translation>({ text: '', query: '', error: '' })
/** Resolves when the current search is translated. */
export let translated: Promise<void> | undefined
effect(() => {
  const text = searchText.value
  void [tenant.value, refreshCount.value]
  if (!text || isObviousLogQL(text)) return
  let isCurrent = true
  translated = translate(text).then((result) => {
    const isOutage = offline.value && translation.value.text === text
    if (isCurrent && !isOutage) translation.value = result
  })
  return () => void (isCurrent = false)
})
export const translationError = computed(() =>
  translation.value.text === searchText.value ? translation.value.error : '',
)

let lastQuery = matchAllSelector.value
/** The LogQL query that is sent to the API. It keeps its value until a new search is translated. */
export const query = computed(() => {
  const text = searchText.value
  if (!text || isObviousLogQL(text)) lastQuery = text || matchAllSelector.value
  else if (translation.value.text === text) lastQuery = translation.value.query
  return lastQuery
})
export const isMetric = computed(() => !translationError.value && parseQuery(query.value).isMetric)

function persistedSignal<T extends string | boolean>(name: string, fallback: T) {
  const stored = localStorage.getItem(name)
  const value = signal<T>(
    (stored === null ? fallback : typeof fallback === 'boolean' ? stored === 'true' : stored) as T,
  )
  effect(() => localStorage.setItem(name, String(value.value)))
  return value
}

export const wrap = persistedSignal<boolean>('wrap', false)
/** The weight of the past in smoothed curves, from 0 to 0.99. */
export const smoothing = persistedSignal<string>('smoothing', '0')
export const utc = persistedSignal<boolean>('utc', false)
export const oldestFirst = persistedSignal<boolean>('oldestFirst', false)
export const raw = persistedSignal<boolean>('raw', false)
export const relative = persistedSignal<boolean>('relative', false)
const isMobile = () => innerWidth <= 700
/** On mobile the sidebar covers the log lines, so it starts closed and its state is not persisted. */
export const showFields = isMobile() ? signal(false) : persistedSignal<boolean>('showFields', true)
export const theme = persistedSignal<string>('theme', 'auto')
effect(() => {
  document.documentElement.dataset.theme = theme.value
})

/** Names of the fields displayed as columns before the message. */
export const columns = signal<string[]>(JSON.parse(localStorage.getItem('columns') ?? '[]'))
effect(() => localStorage.setItem('columns', JSON.stringify(columns.value)))

export function toggleColumn(name: string) {
  columns.value = columns.value.includes(name)
    ? columns.value.filter((other) => other !== name)
    : [...columns.value, name]
}

/** True while live tailing is on. */
export const following = signal(isLive(view.value.range) && !view.value.at)

/** Resolves after the browser has painted the next frame. */
export const nextPaint = () => new Promise<void>((resolve) => requestAnimationFrame(() => setTimeout(resolve)))

/** Text of the current toast notification, or empty. */
export const toast = signal('')
let toastTimer = 0
export function showToast(text: string) {
  toast.value = text
  clearTimeout(toastTimer)
  toastTimer = window.setTimeout(() => (toast.value = ''), 2500)
}

export async function copyToClipboard(text: string, description: string) {
  try {
    await navigator.clipboard.writeText(text)
  } catch {
    // The Clipboard API is available only in secure contexts (HTTPS and localhost).
    const textarea = document.createElement('textarea')
    textarea.value = text
    document.body.append(textarea)
    textarea.select()
    document.execCommand('copy')
    textarea.remove()
  }
  showToast(`${description} copied`)
}
