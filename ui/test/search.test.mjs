// Searches that are not LogQL: their translation, IDs and the history.
import {
  START,
  Server,
  checkAccessibility,
  expect,
  makeEntries,
  rows,
  screenshot,
  search,
  startTask,
  waitVisible,
} from './harness.mjs'

const TRACE = '0af7651916cd43dd8448eb211c80319c'

const waitForRows = (page, count) =>
  page.waitForFunction(
    (count) => document.querySelectorAll('[aria-label=Lines] [role=listitem]').length === count,
    count,
  )
const open = (page, server, query) => page.goto(`${server.url}/?${new URLSearchParams({ query })}`)
const editor = (page) => page.locator('.search .cm-content')

/** Starts a server on which one trace has five lines, each with the ID in another place. */
async function startTraceServer(config) {
  const server = await Server.start('trace', config)
  const entry = (second, line, metadata = {}) => [[String(START + BigInt(second) * 1_000_000_000n), line, metadata]]
  await server.push([
    { stream: { app: 'edge' }, values: makeEntries(200, (i) => `GET /cart trace=${String(i).padEnd(32, 'c')}`) },
    { stream: { app: 'edge' }, values: entry(1, `POST /checkout [${TRACE}] 502`) },
    { stream: { app: 'cart' }, values: entry(2, JSON.stringify({ msg: 'cart locked', traceId: TRACE })) },
    { stream: { app: 'pay' }, values: entry(3, 'order 4712 failed', { trace_id: TRACE }) },
    {
      stream: { app: 'bank' },
      values: entry(4, 'card declined', { traceparent: `00-${TRACE}-b7ad6b71692033-01` }),
    },
    { stream: { app: 'refund', trace: TRACE.toUpperCase() }, values: entry(5, 'refund queued') },
  ])
  return server
}

export default {
  async 'task: finds all lines of a trace'({ page }) {
    const server = await startTraceServer()
    const act = await startTask(page, server)
    await act(() => search(page, TRACE))
    await waitForRows(page, 5)
    await waitVisible(page.locator('.row mark', { hasText: TRACE }))
    await waitVisible(page.getByRole('region', { name: 'LogQL' }).getByText(`anywhere("${TRACE}")`))
    await screenshot(page, 'search-trace')
    await checkAccessibility(page)
  },

  async 'finds the same trace from one of its lines'({ page }) {
    const server = await startTraceServer()
    await open(page, server, 'order failed')
    await rows(page, 'order 4712').locator('[aria-expanded]').click()
    await page.getByRole('button', { name: 'Same trace_id' }).click()
    await waitForRows(page, 5)
    await waitVisible(page.locator('.filters li', { hasText: `has anywhere${TRACE}` }))
  },

  async 'works for a strict tenant with required labels'({ page }) {
    const server = await startTraceServer('limits_config: {loki_strict: true, required_labels: [app]}')
    await page.goto(server.url)
    await waitVisible(rows(page, 'refund queued'))
    await search(page, TRACE)
    await waitForRows(page, 5)
  },

  async 'finds streams without a service name'({ page }) {
    const server = await Server.start('unnamed', 'limits_config: {discover_service_name: []}')
    await server.push(
      [{ host: 'a' }, { job: 'b' }].map((stream) => ({ stream, values: makeEntries(1, () => 'up') })),
    )
    await page.goto(server.url)
    await waitForRows(page, 2)
  },

  async 'finds words in any order and case, and shows their LogQL'({ page }) {
    const server = await Server.start('words')
    const lines = ['CUDA out of memory', 'memory is fine', 'cuda memory check passed in main()']
    await server.push([{ stream: { app: 'a' }, values: makeEntries(3, (i) => lines[i]) }])
    await open(page, server, 'memory cuda')
    await waitForRows(page, 2)
    const marks = await rows(page, 'out of').locator('mark').allInnerTexts()
    expect(marks.join() === 'CUDA,memory', `both words are highlighted, got ${marks}`)

    // Enter submits the text. It must not accept the completion of `-ch` to a function.
    await editor(page).click()
    await page.keyboard.press('End')
    await page.keyboard.type(' -ch')
    await page.keyboard.press('Enter')
    await waitForRows(page, 1)
    await page.getByRole('button', { name: 'Edit as LogQL' }).click()
    await waitVisible(editor(page).getByText('"(?i)ch"'))
    await page.getByRole('button', { name: 'Remove !~ "(?i)ch"' }).click()
    await waitForRows(page, 2)

    await search(page, 'main()')
    await waitForRows(page, 1)
    await search(page, 'sum by (app) (')
    await waitVisible(page.locator('.search [role=alert]', { hasText: 'parse error' }))
  },

  async 'narrows a search by a click'({ page, server }) {
    await open(page, server, 'user.id=1 level=error')
    await waitForRows(page, 17)
    await rows(page, 'bounce 49').locator('[aria-expanded]').click()
    await page.getByRole('button', { name: 'Filter by msg = bounce 49' }).click()
    await waitForRows(page, 1)
    await waitVisible(page.locator('.filters li', { hasText: 'hasuser.id=1' }))
    await screenshot(page, 'search-chips')
  },

  async 'needs no translation for LogQL or an empty search'({ page, server }) {
    let translations = 0
    page.on('request', (request) => (translations += request.url().includes('api/v1/search')))
    for (const query of ['', '{app="mail"} |= "bounce"']) {
      await open(page, server, query)
      await waitVisible(rows(page, ''))
    }
    expect(!translations, `nothing is translated, got ${translations} requests`)
  },

  async 'keeps a history'({ page, server }) {
    await page.goto(server.url)
    await waitVisible(editor(page))
    for (const text of ['declined', 'bounce', 'declined', 'order paid']) await search(page, text)
    await page.goto(server.url)
    await editor(page).click()
    await page.keyboard.type('draft')
    const press = async (key, expected) => {
      await page.keyboard.press(key)
      const text = await editor(page).innerText()
      expect(text === expected, `${key} shows ${expected}, got ${text}`)
    }
    await press('ArrowUp', 'order paid')
    await press('ArrowUp', 'declined')
    await press('ArrowDown', 'order paid')
    await press('ArrowDown', 'draft')

    const button = page.getByRole('button', { name: 'History' })
    await button.press('Enter')
    await waitVisible(page.locator('.history .panel button:focus'))
    await screenshot(page, 'search-history')
    await checkAccessibility(page)
    await page.keyboard.press('ArrowDown')
    await page.keyboard.press('Enter')
    await waitForRows(page, 5)
    await page.setViewportSize({ width: 420, height: 800 })
    await screenshot(page, 'search-narrow')
    await button.click()
    await page.getByRole('button', { name: 'Clear history' }).click()
    await page.reload()
    await button.click()
    await waitVisible(page.getByText('Your searches will appear here.'))
  },
}
