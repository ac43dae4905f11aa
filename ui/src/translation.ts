/** Translates the text of the search field to LogQL. The rules are the server's; see `/api/v1/search`. */

import { request } from './api'

export interface Translation {
  text: string
  /** The text itself if the translation failed. */
  query: string
  error: string
}

/** Recognizes common LogQL without a request. The server decides about all other text. */
export const isObviousLogQL = (text: string) =>
  /^[\s(]*\{\s*(\w+\s*(=|!=|!~)|\}\s*[|!])/.test(text) || /^[^"{]*\([^"{]*\{\s*\w+\s*(=|=~|!=|!~)\s*["`]/.test(text)

/** Returns true if the tenant has a stream without a `service_name`, which is added on ingestion by default. */
export const hasUnnamedStreams = (start: bigint, end: bigint) =>
  request('loki/api/v1/labels', { query: '{service_name=""}', start, end })
    .then(async (response) => (await response.json()).data?.length > 0)
    .catch(() => false)

export async function translate(text: string): Promise<Translation> {
  try {
    const { query } = await (await request('api/v1/search', { text })).json()
    return { text, query, error: '' }
  } catch (error) {
    return { text, query: text, error: (error as Error).message.replace(/^invalid parameter 'text': /, '') }
  }
}
