import * as workflow from '@temporalio/workflow';
import type * as activities from './activities';

const { welcome } = workflow.proxyActivities<typeof activities>({
  startToCloseTimeout: '2 minutes',
  retry: { initialInterval: '100 ms' },
});

export async function welcomeOne(name: string): Promise<string> {
  return await welcome(name);
}

/** Collects names until it receives the signal `close`, and then welcomes each guest in a child workflow. */
export async function reception(): Promise<string[]> {
  const guests: string[] = [];
  let isOpen = true;
  workflow.setHandler(workflow.defineUpdate<number, [string]>('arrive'), (name) => guests.push(name));
  workflow.setHandler(workflow.defineQuery<string[]>('guests'), () => guests);
  workflow.setHandler(workflow.defineSignal('close'), () => void (isOpen = false));
  await workflow.condition(() => !isOpen);
  await workflow.sleep('10 ms');
  return await Promise.all(guests.map((name) => workflow.executeChild(welcomeOne, { args: [name] })));
}
