/** Client for the ruler: the rules and their alerts, the groups of subscriptions, and notifications. */

import { effect, signal } from '@preact/signals'
import { type Labels, precondition, send, tenant } from './api'
import { MUTED_ANNOTATION, NAMESPACE, type RuleGroup } from './subscription'

export interface Alert {
  labels: Labels
  annotations: Labels
  state: string
  /** When the rule's condition became true. The alert fires `Rule.duration` later. */
  activeAt: string
  value: string
}

export interface Rule {
  name: string
  query: string
  labels?: Labels
  annotations?: Labels
  /** The `for` duration, in seconds. */
  duration?: number
  health: 'ok' | 'err' | 'unknown'
  lastError?: string
  lastEvaluation: string
  /** Unset for a recording rule. */
  state?: string
  alerts?: Alert[]
  group: Group
}

interface Group {
  name: string
  /** The namespace. */
  file: string
  /** In seconds. */
  queryOffset?: number
  /** Set if its alerts reach nobody. */
  warning?: string
  lossWarnings?: string[]
  owner?: string
  rules: Omit<Rule, 'group'>[]
}

export interface Notification {
  id: string
  namespace: string
  group: string
  rule: string
  channel: string
  fired_at: string
  /** The number of alerts that it stands for. */
  count: number
  summary: string
  view: string
  status: 'pending' | 'retrying' | 'sent' | 'failed'
  error: string
}

export interface Notifications {
  channels: string[]
  has_alertmanager: boolean
  notifications: Notification[]
  total_notifications: number
  /** Null if the monitor of runs is off. */
  monitor_lag_seconds: number | null
}

/** The ruler loads a change in the background, and another ruler a little later. */
const RELOAD_DELAYS_MS = [200, 1000, 3000]

export const rules = signal<Rule[] | undefined>(undefined)
export const rulesError = signal('')
effect(() => {
  void tenant.value
  rules.value = undefined
  rulesError.value = ''
})

export async function loadRules() {
  const requestedTenant = tenant.value
  try {
    const groups: Group[] = (await (await send('prometheus/api/v1/rules')).json()).data.groups ?? []
    if (tenant.value !== requestedTenant) return
    rules.value = groups.flatMap((group) => group.rules.map((rule) => ({ ...rule, group })))
    rulesError.value = ''
  } catch (cause) {
    if (tenant.value === requestedTenant) rulesError.value = (cause as Error).message
  }
}

const reloadSoon = () => RELOAD_DELAYS_MS.forEach((delay) => setTimeout(loadRules, delay))

export const fetchNotifications = async (signal?: AbortSignal): Promise<Notifications> =>
  (await send('api/v1/notifications', {}, { signal })).json()

export const testChannel = (channel: string) =>
  send(`api/v1/channels/${encodeURIComponent(channel)}/test`, {}, { method: 'POST' })

const NAMESPACE_PATH = `loki/api/v1/rules/${NAMESPACE}`
const groupPath = (name: string) => `${NAMESPACE_PATH}/${encodeURIComponent(name)}`

export interface StoredGroup {
  group: RuleGroup
  version: string
}

export async function fetchGroup(name: string): Promise<StoredGroup> {
  const response = await send(groupPath(name), { format: 'json' }, { cache: 'no-store' })
  return { group: await response.json(), version: response.headers.get('ETag') ?? '' }
}

/** Replaces the group if it still has `version`. Without one, creates it. */
export async function storeGroup(group: RuleGroup, version?: string) {
  await send(NAMESPACE_PATH, {}, { method: 'POST', body: JSON.stringify(group), headers: precondition(version) })
  reloadSoon()
}

export async function deleteGroup(name: string) {
  await send(groupPath(name), {}, { method: 'DELETE' })
  reloadSoon()
}

/** Mutes all rules of the group until `time`, or unmutes them. */
export async function muteGroup(name: string, time?: Date) {
  const { group, version } = await fetchGroup(name)
  for (const rule of group.rules.filter(({ alert }) => alert)) {
    const { [MUTED_ANNOTATION]: _, ...others } = rule.annotations ?? {}
    rule.annotations = time ? { ...others, [MUTED_ANNOTATION]: time.toISOString() } : others
  }
  await storeGroup(group, version)
}

/** Returns the group as a rule file. */
export async function exportGroup(name: string): Promise<string> {
  const yaml = await (await send(groupPath(name), {}, { cache: 'no-store' })).text()
  return `groups:\n- ${yaml.trimEnd().replace(/\n(?=.)/g, '\n  ')}\n`
}
