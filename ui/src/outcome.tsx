/** The status and the category of a run or of an execution. */

import type { Run } from './diagnosis'
import { categoryName } from './runtable'

export const Outcome = ({ run, text }: { run: Pick<Run, 'status' | 'category' | 'platform'>; text: string }) => (
  <span title={text}>
    <b
      class={`run-status is-${run.status}${run.status === 'waiting' && run.platform?.needs_action ? ' needs-action' : ''}`}
    >
      {run.status}
    </b>{' '}
    {run.category && <span class="run-category">{categoryName(run.category)}</span>} {text}
  </span>
)
