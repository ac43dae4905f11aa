/** The labels and fields of the current search, which the sidebar, the Chart tab and the completions share. */

import * as api from './api'
import { useLoad } from './load'
import { extractSelector } from './logql'
import type { Unit } from './numbers'
import { slotNames } from './slots'
import { query, refreshCount, view } from './state'
import { resolveRange } from './time'

export interface FieldInfo {
  name: string
  cardinality: number
  isLabel: boolean
  /** True for a label that other streams have as metadata or as a parsed field, which a selector cannot match. */
  isAlsoField?: boolean
  /** Several are joined by `+`. */
  parser?: string
  /** Set for a numeric field. */
  unit?: Unit
  isInteger?: boolean
  /** True if `name` differs from the key in the line by more than separators. */
  isRenamed?: boolean
}

/** Listed first, in this order. */
export const PREFERRED_LABELS = ['app', 'service_name', 'job', 'namespace', 'container', 'filename']
/** The first that finds a field counts. Within prose, `logfmt` may misread a value that `field` reads. */
const PARSERS = ['json', 'field', 'logfmt']
const UNITS: Record<string, Unit> = { int: 'number', float: 'number', duration: 'duration', bytes: 'bytes' }

const rank = (name: string) => PREFERRED_LABELS.indexOf(name) + 1 || 99

/** Returns the field as the parameter `by` names it. */
export const groupKey = ({ name, parser }: FieldInfo) => (parser ? `${name}.${parser}` : name)

interface FieldList {
  fields: FieldInfo[]
  /** Why the labels or the other fields are missing. */
  errors: { labels?: string; fields?: string }
}

async function loadFields(): Promise<FieldList> {
  const errors: FieldList['errors'] = {}
  const fail = (part: keyof typeof errors) => (error: Error) => {
    errors[part] = error.message
    return []
  }
  const { start, end } = resolveRange(view.value.range)
  const [labels, fields] = await Promise.all([
    api.streamLabels(extractSelector(query.value), start, end).catch(fail('labels')),
    api.detectedFields(query.value, start, end).catch(fail('fields')),
  ])

  const merged = labels.map(({ label, cardinality }): FieldInfo => ({
    name: label,
    cardinality,
    isLabel: true,
    isAlsoField: fields.some((field) => field.label === label),
  }))
  merged.sort((a, b) => rank(a.name) - rank(b.name) || (a.name < b.name ? -1 : 1))

  const slots = slotNames(view.value.query)
  const names = new Set(merged.map(({ name }) => name))
  for (const { label, cardinality, parsers, type, jsonPath } of fields) {
    const isRenamed = jsonPath?.some((key) => /[^\w.-]/.test(key))
    // Skip `level`: `detected_level` has the same information in normalized form.
    if (!names.has(label) && label !== 'level')
      merged.push({
        name: label,
        cardinality,
        isLabel: false,
        parser: slots.includes(label)
          ? undefined
          : PARSERS.filter((name) => parsers?.includes(name)).join('+') || undefined,
        unit: UNITS[type],
        isInteger: type === 'int',
        isRenamed,
      })
  }
  return { fields: merged, errors }
}

let cached: { key: string; fields: Promise<FieldList> } | undefined

export function currentFields(): Promise<FieldList> {
  const key = JSON.stringify([query.value, view.value.range, refreshCount.value])
  if (cached?.key !== key) cached = { key, fields: loadFields() }
  return cached.fields
}

/** Returns the fields of the previous search until those of the current one are known. */
export const useFields = () => useLoad(currentFields, [query.value, view.value.range]).value

/** Returns true for a number that measures something, as opposed to a code, an ID or a point in time. */
export const isMeasurement = ({ name, unit, cardinality, isInteger }: FieldInfo) =>
  !!unit &&
  (unit !== 'number' || cardinality > 10) &&
  !(isInteger && /(^|_)time$/.test(name)) &&
  !/((^|_)(id|pid|port|code|status|line|ts|timestamp)|Id|ID)$/.test(name)
