"""PyTorch Geometric: node classification with a graph convolutional network, using the full graph at each step."""

import sys

import torch
from torch_geometric.data import Data
from torch_geometric.loader import DataLoader
from torch_geometric.nn import GCNConv


class Net(torch.nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.first, self.second = GCNConv(8, 16), GCNConv(16, 2)

    def forward(self, graph: Data) -> torch.Tensor:
        return self.second(self.first(graph.x, graph.edge_index).relu(), graph.edge_index)


x, edges = torch.randn(64, 8), torch.randint(0, 64, (2, 256))
graph, model = Data(x=x, edge_index=edges, y=(x[:, 0] > 0).long()), Net()
optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
for _ in range(300):
    for batch in DataLoader([graph] * 16):
        torch.nn.functional.cross_entropy(model(batch), batch.y).backward()
        optimizer.step()
        optimizer.zero_grad()

torch.save(model.state_dict(), f"{sys.argv[1]}/model.pt")
model.load_state_dict(torch.load(f"{sys.argv[1]}/model.pt"))
print("saved", model(Data(x=torch.ones(2, 8), edge_index=torch.tensor([[0], [1]]))).tolist())
