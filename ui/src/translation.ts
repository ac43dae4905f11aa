/** Translates the text of the search field to LogQL. The rules are the server's; see `/api/v1/search`. */

import { request } from './api'
import type { Translation } from './terms'
import type { TimeSpan } from './time'

/** The translation of the empty search. */
export const NO_TRANSLATION: Translation = { text: '', query: '', isLogQL: false, terms: [], error: '' }

/** Returns true if the tenant has a stream without a `service_name`, which is added on ingestion by default. */
export const hasUnnamedStreams = (start: bigint, end: bigint) =>
  request('loki/api/v1/labels', { query: '{service_name=""}', start, end })
    .then(async (response) => (await response.json()).data?.length > 0)
    .catch(() => false)

export async function translate(text: string, span?: TimeSpan & { for?: 'rule' }): Promise<Translation> {
  try {
    const {
      query,
      is_logql,
      terms = [],
      alternative,
      warnings,
    } = await (await request('api/v1/search', { text, ...span })).json()
    return { text, query, isLogQL: is_logql, terms, alternative, warnings, error: '' }
  } catch (error) {
    const message = (error as Error).message.replace(/^invalid parameter 'text': /, '')
    return { text, query: text, isLogQL: true, terms: [], error: message }
  }
}
