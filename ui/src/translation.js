/** Translates the text of the search field to LogQL. The rules are the server's; see `/api/v1/search`. */
import { request } from './api';
/** The translation of the empty search. */
export const NO_TRANSLATION = { text: '', query: '', isLogQL: false, terms: [], error: '' };
/** The page waits for the translation, for which the server looks up labels. */
const TRANSLATION_DEADLINE_MS = 30_000;
export async function translate(text, span) {
    const signal = AbortSignal.timeout(TRANSLATION_DEADLINE_MS);
    const response = await request('api/v1/search', { text, ...span }, { signal }).catch((error) => {
        throw new Error(error.message.replace(/^invalid parameter 'text': /, ''));
    });
    const { query, is_logql, terms = [], alternative, warnings } = await response.json();
    return { text, query, isLogQL: is_logql, terms, alternative, warnings, error: '' };
}
/** Like `translate`, but after an error, takes the text to be LogQL. */
export const translateOrKeep = (text, span) => translate(text, span).catch((error) => ({ text, query: text, isLogQL: true, terms: [], error: error.message }));
