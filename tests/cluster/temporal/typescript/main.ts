// Runs a worker and a client of Temporal's TypeScript SDK. The arguments are their addresses.

import { Client, Connection } from '@temporalio/client';
import { NativeConnection, Worker } from '@temporalio/worker';
import * as activities from './activities';

const taskQueue = 'typescript';

async function useClient(address: string) {
  const { workflow } = new Client({ connection: await Connection.connect({ address, connectTimeout: '2 minutes' }) });
  console.log(await workflow.execute('welcomeOne', { taskQueue, workflowId: 'one', args: ['Ada'] }));
  const reception = await workflow.start('reception', { taskQueue, workflowId: 'reception' });
  for (const name of ['Grace', 'Edsger']) {
    console.log(await reception.executeUpdate('arrive', { args: [name] }));
  }
  console.log(JSON.stringify(await reception.query('guests')));
  await reception.signal('close');
  console.log(JSON.stringify(await reception.result()));
  console.log((await reception.describe()).status.name);
}

async function main(workerAddress: string, clientAddress: string) {
  const connection = await NativeConnection.connect({ address: workerAddress });
  const worker = await Worker.create({ connection, taskQueue, activities, workflowsPath: require.resolve('./workflows') });
  await worker.runUntil(useClient(clientAddress));
  await connection.close();
}

main(process.argv[2], process.argv[3]).catch((error) => {
  console.error(error);
  process.exit(1);
});
