// Runs the end-to-end tests in test/*.test.mjs: the web UI in Chromium against temporary Skald servers.
//
// Usage: `node test/test.mjs BINARY [CHROMIUM] [NAME_FILTER]`. The filter is a substring of `FILE: TEST NAME`. With
// SOURCES=1, tests the UI in src/ instead of the one embedded in the binary. With CORE=1, runs only CORE_FILES.
import { readdirSync, rmSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { setTimeout as sleep } from 'node:timers/promises'
import { chromium } from 'playwright-core'
import { Server, expect, makeEntries, resetStart, tempDir } from './harness.mjs'

const [executablePath = '/usr/bin/chromium', nameFilter = ''] = process.argv.slice(3)

/** The tests that `.ci/run` has time for. `.ci/run slow` runs all. */
const CORE_FILES = ['alerts', 'lines', 'runs', 'search', 'sso', 'tasks'].map((name) => `${name}.test.mjs`)

/** Starts the server that the tests of one file share. */
async function startSharedServer() {
  const server = await Server.start('main')
  await server.push([
    { stream: { app: 'shop' }, values: makeEntries(500, (i) => `order ${i} ${i % 100 ? 'paid' : 'Declined'}`) },
    {
      stream: { app: 'mail' },
      values: makeEntries(50, (i) => JSON.stringify({ level: 'error', msg: `bounce ${i}`, user: { id: i % 3 } })),
    },
  ])
  return server
}

const TEST_TIMEOUT_MS = 600_000

/** Keeps a test that waits in vain from holding up the others. */
async function timeOut() {
  await sleep(TEST_TIMEOUT_MS, undefined, { ref: false })
  throw new Error('timed out')
}

const browser = await chromium.launch({ executablePath, args: ['--no-sandbox'] })
let failed = 0

async function runTest(name, test, server) {
  const context = await browser.newContext({ viewport: { width: 1400, height: 900 }, acceptDownloads: true })
  const page = await context.newPage()
  page.setDefaultTimeout(15_000)
  const errors = []
  page.on('pageerror', (error) => errors.push(error.message))
  // Ignore inline style violations: Chromium causes them itself when typing replaces a selection.
  const isCspViolation = (text) => /Content Security Policy/.test(text) && !/Applying inline style/.test(text)
  page.on('console', (message) => isCspViolation(message.text()) && errors.push(message.text()))
  const start = Date.now()
  try {
    const measurement = await Promise.race([test({ browser, page, server }), timeOut()])
    expect(!errors.length, `no browser errors occur: ${errors}`)
    const seconds = ((Date.now() - start) / 1000).toFixed(1)
    console.log(`ui: ${name} (${seconds} s)${measurement ? `: ${measurement}` : ''}`)
  } catch (error) {
    failed++
    console.log(`ui FAILED: ${name}: ${error.message}`)
    await page.screenshot({ path: join(tmpdir(), `skald-ui-failed-${failed}.png`) }).catch(() => {})
  }
  await context.close()
  for (const other of Server.open) if (other !== server) await other.close()
}

const allFiles = readdirSync(new URL('.', import.meta.url)).filter((file) => file.endsWith('.test.mjs'))
const files = process.env.CORE === '1' ? CORE_FILES : allFiles
for (const file of files.sort()) {
  const tests = Object.entries((await import(`./${file}`)).default)
    .map(([name, test]) => [`${file.split('.')[0]}: ${name}`, test])
    .filter(([name]) => name.includes(nameFilter))
  if (!tests.length) continue
  resetStart()
  const server = await startSharedServer()
  for (const [name, test] of tests) await runTest(name, test, server)
  await server.close()
}
await browser.close()
rmSync(tempDir, { recursive: true, force: true })
process.exit(failed ? 1 : 0)
