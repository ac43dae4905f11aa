// Reading lines: their context, the other lines of a request, and the keyboard.
import { deepStrictEqual, strictEqual } from 'node:assert'
import {
  START,
  Server,
  checkAccessibility,
  expect,
  makeEntries,
  rows,
  screenshot,
  waitVisible,
} from './harness.mjs'

const SECOND = 1_000_000_000n
const mentions = (response, text) => (response.url() + response.request().postData()).includes(text)
const focusedRow = (page) =>
  page.evaluate(() => document.activeElement.closest('.row')?.querySelector('.text').innerText)

export default {
  async 'task: a traceback reads downwards, beside the search'({ page }) {
    const server = await Server.start('traceback')
    const lines = [
      'step 1',
      'Traceback (most recent call last):',
      '  File "t.py", line 3',
      'KeyError: lr',
      'exiting',
    ]
    await server.push([{ stream: { app: 'trainer' }, values: makeEntries(5, (i) => lines[i]) }])
    await page.goto(`${server.url}/?query=KeyError`)
    await rows(page, 'KeyError').locator('.time').click()
    await page.getByRole('button', { name: 'Show context' }).click()

    // The link has the context too.
    await waitVisible(page.locator('.context .row.target', { hasText: 'KeyError' }))
    await page.reload()
    await waitVisible(page.locator('.context .row.target', { hasText: 'KeyError' }))
    deepStrictEqual(await page.locator('.context .row .text').allInnerTexts(), lines)
    await waitVisible(page.locator('.content .row', { hasText: 'Traceback' }))
    strictEqual(await page.locator('.content .row').count(), 1)
    await checkAccessibility(page)
    await screenshot(page, 'reading-context')
  },

  async 'task: following a request widens a zoomed range'({ page }) {
    const server = await Server.start('request')
    const line = (i) => JSON.stringify({ msg: ['accepted', 'answered'][i], request_id: 'req-4711-abc' })
    await server.push([{ stream: { app: 'api' }, values: makeEntries(2, line, 200n * SECOND) }])
    await page.goto(`${server.url}/?from=${START + 170n * SECOND}&to=${START + 230n * SECOND}`)
    await rows(page, 'answered').locator('.time').click()
    await page.getByRole('button', { name: 'Same request_id' }).click()
    await waitVisible(rows(page, 'accepted'))
  },

  async 'task: a trace shows its messages, oldest first, in its own time range'({ page }) {
    const server = await Server.start('spring')
    const id = '0af7651916cd43dd8448eb211c80319c'
    const messages = ['the seat is held', 'the price is known', 'the order is placed']
    const line = (i) =>
      `17:04:32.086 INFO  org.example.orders.OrderService#17 TraceID: ${id} SpanID: b7ad6b7169203331 ${messages[i]}`
    await server.push([{ stream: { app: 'orders' }, values: makeEntries(3, line, SECOND) }])
    await page.goto(server.url)
    await rows(page, messages[1]).locator('.time').click()
    const diagnosis = page.waitForResponse((response) => /diagnosis/.test(response.url()) && mentions(response, id))
    await page.getByRole('button', { name: /^Same/ }).click()
    await waitVisible(page.locator('.row.target'))
    deepStrictEqual(
      await page.locator('.row .text').allInnerTexts(),
      messages.map((message) => `INFO …OrderService#17 0af765… b7ad6b… ${message}`),
    )
    const { from, to } = Object.fromEntries(new URL(page.url()).searchParams)
    deepStrictEqual([from, to], [String(START), String(START + 2n * SECOND + 1n)])

    await (await diagnosis).finished()
    await checkAccessibility(page)
    strictEqual(await page.getByText('This names the run').count(), 0)
  },

  async 'a line of text has its fields and its IDs'({ page }) {
    const server = await Server.start('text')
    const id = 'req-ee3232fe-0c1d-4a6e-9d3b-7f2a1c9b8e70'
    const lines = [
      `INFO [${id}] accepted`,
      `INFO [${id}] "HTTP" verb="GET" latency=3ms.`,
      'INFO verb="PUT" latency=3ms',
    ]
    await server.push([{ stream: { app: 'api' }, values: makeEntries(3, (i) => lines[i]) }])
    for (const [button, gone] of [
      [/^Same ID req-ee3232fe/, 'PUT'],
      ['Filter by latency = 3ms', 'accepted'],
    ]) {
      await page.goto(server.url)
      await rows(page, 'GET').locator('.time').click()
      await page.getByRole('button', { name: button }).click()
      await rows(page, gone).waitFor({ state: 'detached' })
      strictEqual(await page.locator('.row').count(), 2)
    }
  },

  async 'the keyboard reaches, opens and closes lines and their context'({ page, server }) {
    await page.goto(`${server.url}/?query=declined`)
    await waitVisible(rows(page, 'order 400'))
    for (const key of ['Tab', 'Enter']) await page.keyboard.press(key)
    strictEqual(await focusedRow(page), 'order 400 Declined')
    for (const key of ['j', 'ArrowDown', 'k']) {
      await page.locator('.row.current:focus-within').waitFor()
      await page.keyboard.press(key)
    }
    strictEqual(await focusedRow(page), 'order 300 Declined')

    await page.keyboard.press('Enter')
    await waitVisible(page.locator('.details'))
    await page.keyboard.press('Escape')
    await page.locator('.details').waitFor({ state: 'detached' })

    await page.keyboard.press('c')
    await waitVisible(page.locator('.context .row.target:focus-within'))
    await page.keyboard.press('j')
    strictEqual(await focusedRow(page), 'order 301 paid')
    await page.keyboard.press('Escape')
    await page.locator('.context').waitFor({ state: 'detached' })
    strictEqual(await focusedRow(page), 'order 300 Declined')
  },

  async 'the keyboard zooms the histogram'({ page, server }) {
    await page.goto(server.url)
    await waitVisible(page.locator('.bar i'))
    await page.locator('.plot').focus()
    for (const key of ['ArrowLeft', 'ArrowLeft', 'Shift+ArrowLeft', 'Enter']) await page.keyboard.press(key)
    const { from, to } = Object.fromEntries(new URL(page.url()).searchParams)
    expect(
      [60n * SECOND, 120n * SECOND].includes(BigInt(to) - BigInt(from)),
      `two bars are selected: ${page.url()}`,
    )
  },

  async 'on a phone, the lines begin in the upper third'({ page, server }) {
    await page.setViewportSize({ width: 390, height: 844 })
    await page.goto(`${server.url}/?query=${encodeURIComponent('app:mail level:error -health')}`)
    await waitVisible(page.locator('.bar i'))
    const { y } = await page.locator('.row').first().boundingBox()
    expect(y < 844 / 3, `the first line is at ${y}`)
  },
}
